//! Many clients and much failing work leave the rest of the cluster at work.

mod crowds;
mod in_flight;
mod many_clients;
mod memory;
mod overload;
mod shares;
