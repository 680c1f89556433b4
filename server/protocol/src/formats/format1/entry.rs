//! The layout of entries in format 1. Types whose layout has not changed are today's.

use serde::Deserialize;

use crate::{
    BranchId, BranchNumber, ClientVote, ClusterId, Conclusion, Instance, Key, ListedBranch, LogTime, NewBranch,
    OperatorNote, Reason, Resolution, Rules, Secret, SessionName, SessionRef, Settings, SettledItem, StepOutput, Vote,
    Xid,
    formats::{
        codec::{self, decode_whole},
        layout::{Command, Entry},
    },
};

#[derive(Deserialize)]
enum CommandV1 {
    InitCluster(ClusterId, Secret, Rules),
    Begin(Xid, u64, Option<Key>, Option<SessionRef>),
    Enlist(Xid, Vec<NewBranch>, u64),
    Prepare(Xid, Vec<ListedBranchV1>, u64, Option<BranchNumber>, Option<SessionRef>),
    Vote(BranchId, Vote, Option<Reason>),
    Abort(Xid, Reason),
    PresumeAbort(Xid),
    Settled(Vec<SettledItem>),
    OpenSession(SessionName, Instance),
    Conclude(BranchId, ConclusionV1),
    Resolve(Xid, Resolution, OperatorNote, bool),
    Forget(Xid, OperatorNote, bool),
}

#[derive(Deserialize)]
struct ListedBranchV1(NewBranch, Option<(Vote, Option<Reason>, bool)>);

#[derive(Deserialize)]
enum ConclusionV1 {
    Committed,
    Fenced(Option<Reason>),
}

pub(crate) fn decode_entry(body: &[u8]) -> Result<Entry, codec::Malformed> {
    let (at, commands): (LogTime, Vec<CommandV1>) = decode_whole(body)?;
    Ok(Entry { at, commands: commands.into_iter().map(translate_command).collect() })
}

fn translate_command(command: CommandV1) -> Command {
    match command {
        CommandV1::InitCluster(cluster, secret, rules) => {
            Command::InitCluster { cluster, secret, settings: Settings { rules, ..Settings::default() } }
        }
        CommandV1::Begin(xid, timeout_ms, key, session) => {
            Command::Begin { xid, timeout_ms, key, session, tenant: None }
        }
        CommandV1::Enlist(xid, branches, timeout_ms) => Command::Enlist { xid, branches, timeout_ms, tenant: None },
        CommandV1::Prepare(xid, branches, vote_timeout_ms, delegate, session) => {
            let branches = branches.into_iter().map(translate_branch).collect();
            Command::Prepare { xid, branches, vote_timeout_ms, delegate, session, tenant: None }
        }
        CommandV1::Vote(branch, vote, reason) => Command::Vote { branch, vote, reason, output: StepOutput::NONE },
        CommandV1::Abort(xid, reason) => Command::Abort { xid, reason },
        CommandV1::PresumeAbort(xid) => Command::PresumeAbort { xid },
        CommandV1::Settled(items) => Command::Settled { items },
        CommandV1::OpenSession(name, instance) => Command::OpenSession { name, instance },
        CommandV1::Conclude(branch, ConclusionV1::Committed) => {
            Command::Conclude { branch, conclusion: Conclusion::COMMITTED }
        }
        CommandV1::Conclude(branch, ConclusionV1::Fenced(reason)) => {
            Command::Conclude { branch, conclusion: Conclusion::Fenced(reason) }
        }
        CommandV1::Resolve(xid, resolution, note, force) => Command::Resolve { xid, resolution, note, force },
        CommandV1::Forget(xid, note, force) => Command::Forget { xid, note, force },
    }
}

fn translate_branch(ListedBranchV1(branch, vote): ListedBranchV1) -> ListedBranch {
    let vote = vote.map(|(vote, reason, proven)| ClientVote { vote, reason, proven, may_be_prepared: false });
    ListedBranch { branch, vote }
}
