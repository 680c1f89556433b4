//! Events as lines of text. The hash of a run is taken of these lines.

use std::{fmt, time::Duration};

use super::{Event, EventKind};
use crate::plan::Host;

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self {
            Self::Node(node) => format!("node-{node}"),
            Self::Participant(participant) => format!("participant-{participant}"),
            Self::Client(client) => format!("client-{client}"),
            Self::Admin => "admin".to_owned(),
        };
        f.pad(&name)
    }
}

/// The beginning of each line.
pub(super) struct Head {
    pub(super) at: Duration,
    pub(super) host: Host,
}

impl fmt::Display for Head {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { at, host } = self;
        write!(f, "{:>5}.{:09} {host:<13} ", at.as_secs(), at.subsec_nanos())
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { at, host, kind } = self;
        write!(f, "{}{kind}", Head { at: *at, host: *host })
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Created { xid, branches } => write!(f, "creates {xid} {branches:?}"),
            Self::Requested { call, xid, request } => write!(f, "sends #{call} {request:?} {xid}"),
            Self::Answered { call, xid, request, answer } => {
                write!(f, "receives #{call} {request:?} {xid}: {answer:?}")
            }
            Self::Attached { node } => write!(f, "opened a stream to node {node}"),
            Self::PrepareReceived { branch, term } => write!(f, "receives Prepare for {branch} from term {term}"),
            Self::StepCalled { branch, results } => write!(f, "is asked to run step {branch} after {results:?}"),
            Self::Voted { branch, vote } => write!(f, "votes {vote:?} for {branch}"),
            Self::OutcomeReceived { branch, outcome, term } => {
                write!(f, "receives {outcome} for {branch} from term {term}")
            }
            Self::Settled { branch, outcome, settlement } => write!(f, "settled {branch} as {outcome}: {settlement:?}"),
            Self::Concluded { branch, fence, committed } => {
                let asked = if *fence { "is fenced" } else { "is asked to decide" };
                write!(f, "{asked}: {branch} {}", if *committed { "committed" } else { "never commits" })
            }
            Self::SettledByClient { branch } => write!(f, "settles {branch} itself"),
            Self::SettledByAgent { branch } => {
                write!(f, "had {branch} prepared by a client that is gone: its agent settled it")
            }
            Self::FoundByName { branch } => write!(f, "finds the commit of {branch} by its name"),
            Self::SessionConnected { branch } => {
                write!(f, "cannot settle {branch}: the session that prepared it is connected")
            }
            Self::ForgedVote { branch, accepted } => {
                write!(f, "votes for {branch} with another branch's credential; accepted: {accepted}")
            }
            Self::Holding { xid, holds } => write!(f, "{} {xid}", if *holds { "holds" } else { "drops" }),
            Self::Reached(situation) => f.write_str(situation),
            Self::Upgraded => f.write_str("has raised the cluster version"),
            Self::Digested { index, sha256 } => write!(f, "has the ledger {sha256} at index {index}"),
            Self::Intruded { attempt, xid, succeeded } => {
                write!(f, "an intruder sends {attempt:?} for {xid}; succeeded: {succeeded}")
            }
            Self::SettingsChangedTwice { version, merged } => {
                write!(f, "two changes of the settings of version {version}; merged: {merged}")
            }
            Self::KeyGranted { key, xid } => write!(f, "acquired key {key:?} for {xid}"),
            Self::SessionOpened { name, epoch } => write!(f, "opened session {name:?} in epoch {epoch}"),
            Self::NotAnswered { branch, error } => write!(f, "returns an error for {branch}: {error}"),
            Self::Effect { branch, effect } => write!(f, "{effect:?} {branch}"),
            Self::ListsRead { xid, seen } => write!(f, "finds {xid} in lists: {seen:?}"),
            Self::Started => f.write_str("started"),
            Self::StartFailed(why) => write!(f, "failed to start: {why}"),
            Self::BecameLeader { term } => write!(f, "became leader of term {term}"),
            Self::Stopped(why) => write!(f, "stopped: {why}"),
            Self::FolderRemoved => f.write_str("FAULT loses its data folder"),
            Self::OlderCopyDetected => f.write_str("detected that its data folder is an older copy"),
            Self::TornTail { file, bytes } => write!(f, "truncated a torn write of {bytes} bytes in {file}"),
            Self::AppendOvertaken => f.write_str("sends an append that later messages have overtaken"),
            Self::LogPurged { up_to } => write!(f, "purged its log up to {up_to}"),
            Self::DiskFailed { file, error } => write!(f, "{file}: {error}"),
            Self::AfterDiskFailed(what) => write!(f, "{what}, although its disk has failed"),
            Self::SeatConflict { branch } => write!(f, "refuses {branch}: the seat is reserved"),
            Self::Resumed { deposed, prepared } => {
                write!(f, "continues{}, {prepared} branches in doubt", if *deposed { ", deposed" } else { "" })
            }
            Self::SnapshotReceived => f.write_str("received a snapshot"),
            Self::Repaired => f.write_str("repaired damaged data from a peer"),
            Self::Killed { power, led, prepared } => {
                let how = if *power { "loses its power" } else { "is killed" };
                let led = if *led { ", leading" } else { "" };
                write!(f, "{how}{led}, {prepared} branches in doubt")
            }
            Self::AllClocksSet { offset_ms } => write!(f, "FAULT sets all clocks off by {offset_ms} ms"),
            Self::FaultBegan(fault) => write!(f, "FAULT {fault} begins"),
            Self::FaultEnded(fault) => write!(f, "FAULT {fault} ended"),
            Self::Absent(absence) => write!(f, "FAULT stays away: {absence:?}"),
            Self::Returned => f.write_str("FAULT returns"),
            Self::AllFaultsEnded => f.write_str("FAULT no further faults strike, and no new transactions begin"),
            Self::Fault(fault) => write!(f, "FAULT {fault}"),
            Self::EndReported { xid } => write!(f, "receives that {xid} has ended"),
            Self::Note(text) => f.write_str(text),
        }
    }
}
