//! Nodes and their cluster: members, failover, backups, settings, certificates and health.

mod backup;
mod bad_day;
mod certificate_expiry;
mod clocks;
mod distant_nodes;
mod failover;
mod faulty_code;
mod graceful_stop;
mod health;
mod lagging_node;
mod limits;
mod member_changes;
mod membership;
mod reports;
mod restart;
mod settings;
mod tls;
mod versions;
