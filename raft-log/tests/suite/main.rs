//! Tests of the log files and of a cluster of three replicas. `simulated` runs only in the simulation.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

#[cfg(not(madsim))]
mod cluster;
#[cfg(not(madsim))]
mod cluster_formation;
#[cfg(not(madsim))]
mod disk_failures;
#[cfg(not(madsim))]
mod files_histories;
#[cfg(not(madsim))]
mod files_log;
#[cfg(not(madsim))]
mod files_processes;
#[cfg(not(madsim))]
mod files_repair;
#[cfg(not(madsim))]
mod files_snapshots;
#[cfg(not(madsim))]
mod files_writer;
#[cfg(not(madsim))]
mod harness;
#[cfg(not(madsim))]
mod resource_limits;
#[cfg(madsim)]
mod simulated;
#[cfg(madsim)]
mod simulated_members;
#[cfg(not(madsim))]
mod small_log;
mod support;
#[cfg(not(madsim))]
mod unreadable;
