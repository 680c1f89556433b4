//! Branches in PostgreSQL, MariaDB and other XA resources: recovery, deadlocks and failover.

mod health;
mod killed_application;
mod lost_replies;
mod mariadb;
pub(crate) mod postgres;
mod resource_commands;
mod shared_rows;
mod stray_commit;
mod surroundings;
mod wrong_database;
mod xa_resources;
