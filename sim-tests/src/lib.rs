//! Runs Verdict's production crates in a deterministic simulation: a cluster, participants and clients that fail at any
//! moment, and invariants that must hold nevertheless.
//!
//! ```text
//!   seed ─▶ Plan ─▶ World: nodes on simulated disks, participants, clients, the network
//!                     ▲ faults             │ History: the events of the run, and their hash
//!                     └── workload         ▼
//!                    logs of the nodes ─▶ Oracle ─▶ invariants ─▶ Report
//! ```
//!
//! That is a short or a long run. A scripted run plays one of the `scripts` instead, which check with assertions.
//!
//! The same seed always gives the same history, to the byte, so a seed is a complete bug report. The product does not
//! know this crate: the simulation passes its own clock, random numbers, disk and network to the product's public
//! interfaces. Some seeded bugs ([`flaws`]) are wrappers around these interfaces.
//!
//! Everything here is compiled only with `--cfg madsim`.
#![cfg(madsim)]

pub mod addresses;
mod bad_day;
pub mod chart;
pub mod classic;
pub mod coverage;
mod failovers;
pub mod faults;
pub mod flaws;
mod folders;
pub mod histogram;
pub mod history;
pub mod invariants;
pub mod logs;
mod members;
mod minority;
mod names;
pub mod network;
mod old_folders;
pub mod oracle;
mod outage;
pub mod overrides;
pub mod participant;
pub mod plan;
mod points;
pub mod randomness;
pub mod report;
pub mod report_page;
mod restore;
pub mod run;
pub mod runner;
pub mod scenario;
mod script_nodes;
mod script_services;
mod scripts;
pub mod seeded_bugs;
mod settling;
pub mod shared;
pub mod shrink;
pub mod situations;
mod tables;
mod trouble;
mod waiting;
pub mod watcher;
mod web;
pub mod workload;
pub mod world;
pub mod xa_database;
