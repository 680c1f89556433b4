//! The dangerous situations that a batch must reach. Invariants also hold in a run in which nothing happens.
//!
//! Those with a constant are recorded where they arise, as `EventKind::Reached`. [`crate::coverage`] counts the others.

use crate::{history::Intrusion, plan::Kind, scripts};

pub(crate) const WEB_COMMIT: &str = "! a saga with web steps committed in the main run";
pub(crate) const WAITING_SECTION: &str = "! waiting sagas had a snapshot section of their own";
pub(crate) const XA_SETTLED: &str = "! an instance settled a branch at an xa resource";
pub(crate) const STREAM_OF_CALLS: &str = "! a stream of calls carried replies";
pub(crate) const TENANT_CLIENT: &str = "! the clients of the main run belonged to a tenant";
pub(crate) const NODE_REPLACED: &str = "! a node of the main run was replaced";
pub(crate) const STRICT_COPY: &str = "! a strict node was started with an older copy";
pub(crate) const THAWED: &str = "! a transaction of the main run was thawed";
pub(crate) const HANGING_LEADER: &str = "! a leader was replaced while its disk hung";
pub(crate) const HALF_CONNECTED_LEADER: &str = "! a leader was replaced while it reached only its peers";
pub(crate) const LONG_HOLD: &str = "! a client held prepared branches for longer than the timeout";
pub(crate) const TABLE_READ: &str = "! a node read a block of outcomes from its disk";
pub(crate) const KEYS_READ: &str = "! a node read a block of keys from its disk";
pub(crate) const TABLE_REPAIRED: &str = "! a running node repaired a table";
pub(crate) const LEADER_ABSENT: &str = "! the node that stayed away was the leader";
pub(crate) const LEADER_DIED_AGAIN: &str = "! a leader died while another node stayed away";
pub(crate) const PARTICIPANT_ABSENT: &str = "! a participant stayed dead";
pub(crate) const STRUCK_AT_MOMENT: &str = "! a fault struck at an event of the protocol";

#[must_use]
pub fn required(kind: Kind) -> Vec<&'static str> {
    match kind {
        Kind::Short => OF_SHORT_AND_LONG_RUNS.to_vec(),
        Kind::Long => [OF_SHORT_AND_LONG_RUNS, OF_LONG_RUNS].concat(),
        Kind::Scripted | Kind::Narrow => scripts::names(kind),
    }
}

const OF_SHORT_AND_LONG_RUNS: &[&str] = &[
    "! a node stayed dead",
    "! a node stayed paused",
    "! a node stayed slow",
    "! a node stayed cut off",
    "! a node stayed cut off in one direction",
    LEADER_ABSENT,
    LEADER_DIED_AGAIN,
    PARTICIPANT_ABSENT,
    STRUCK_AT_MOMENT,
    "! a leader died while branches were in doubt",
    "! the leader died between the last vote and its append",
    "! a participant died between vote and outcome",
    "! a majority reconnected while branches were in doubt",
    "! an outcome was sent by a newer leader than the one that logged it",
    "! a snapshot was sent to a follower",
    "! a branch received Prepare twice",
    "! a vote arrived after the decision",
    "! a branch received its outcome twice",
    "! a branch decided its transaction",
    "! a step of a saga was undone",
    "! a client settled a branch that it had prepared",
];

const OF_LONG_RUNS: &[&str] = &[
    HANGING_LEADER,
    HALF_CONNECTED_LEADER,
    LONG_HOLD,
    TABLE_READ,
    KEYS_READ,
    TABLE_REPAIRED,
    WEB_COMMIT,
    WAITING_SECTION,
    XA_SETTLED,
    STREAM_OF_CALLS,
    TENANT_CLIENT,
    NODE_REPLACED,
    STRICT_COPY,
    THAWED,
    "! a leader was deposed while paused, with branches in doubt",
    "! a write or a sync of the log failed",
    "! a torn write was truncated",
    "! a node lost its data folder",
    "! a node detected that its data folder is an older copy",
    "! a snapshot was sent while transactions were voting",
    "! a log was purged while branches were in doubt",
    "! a node repaired damaged data from a peer",
    "! a later message overtook an append",
    "! a rollback arrived before its Prepare",
    "! a booking was refused because the seat was reserved",
    "! a reader found a transaction in all its lists",
    "! a branch was fenced before it decided",
    "! a fence arrived after the branch had decided",
    "! an attempt acquired its idempotency key",
    "! a session was taken over",
    "! a client voted with another branch's credential",
    "! a participant reopened its stream with a branch in doubt",
    "! an agent settled a branch that its client left prepared",
    "! a prepared branch still belonged to a connected session",
    "! a database prepared a branch after the decision",
    "! an operator aborted a transaction",
    "! an operator was refused",
    "! the pivot of a saga was called",
    "! a retriable step was called",
    "! transactions committed beside many bad sagas",
    "! a transaction committed while all clocks were far ahead of log time",
    "! an agent found a commit by name, without evidence",
    "! two admins changed the settings at the same time",
    Intrusion::Rollback.situation(),
    Intrusion::Commit.situation(),
    Intrusion::Enlist.situation(),
    Intrusion::Get.situation(),
    Intrusion::List.situation(),
    Intrusion::Inquire.situation(),
    Intrusion::Attach.situation(),
    Intrusion::NodeMessage.situation(),
    Intrusion::RunSaga.situation(),
    Intrusion::FindSaga.situation(),
    Intrusion::Signal.situation(),
    "! an admin raised the cluster version",
    "digests of ledgers",
    "fault-free seeds",
];
