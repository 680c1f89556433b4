//! Many clients and much failing work leave the rest of the cluster at work.

mod crowds;
mod many_clients;
mod overload;
mod shares;
