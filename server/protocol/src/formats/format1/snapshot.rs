//! The layout of snapshot sections in format 1. Buckets of keys have not changed.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::{
    Branch, BranchNumber, ClusterId, Key, LogTime, OpenTransaction, OperatorNote, Outcome, Phase, Reason, Rules,
    Secret, SessionRef, Settings, Xid,
    formats::{
        codec::{self, decode_whole},
        snapshot::OpenSection,
    },
    ledger::{
        bucket::{Bucket, OutcomeRecord},
        clocks::Clocks,
        sessions::Sessions,
    },
};

#[derive(Deserialize)]
struct OpenSectionV1 {
    at: LogTime,
    index: u64,
    cluster: Option<ClusterId>,
    secret: Option<Secret>,
    rules: Rules,
    open: BTreeMap<Xid, TransactionV1>,
    sessions: Sessions,
}

#[derive(Deserialize)]
struct TransactionV1 {
    began_at: LogTime,
    phase: PhaseV1,
    branches: BTreeMap<BranchNumber, Branch>,
    key: Option<Key>,
    session: Option<SessionRef>,
    notes: Vec<(LogTime, OperatorNote)>,
}

#[derive(Deserialize)]
enum PhaseV1 {
    Active(LogTime),
    Voting(LogTime, u64, Option<BranchNumber>),
    Delegated(LogTime, u64, BranchNumber),
    Decided(Outcome, Option<Reason>, u64, u64),
}

#[derive(Deserialize)]
struct OutcomeV1(Outcome, Option<Box<Reason>>, u64, u64, Box<[BranchNumber]>, Box<[BranchNumber]>);

/// This section also holds the rules, the only settings of version 1.
pub(in crate::formats) fn decode_open(body: &[u8]) -> Result<(OpenSection, Settings), codec::Malformed> {
    let OpenSectionV1 { at, index, cluster, secret, rules, open, sessions } = decode_whole(body)?;
    let open = open.into_iter().map(|(xid, open)| (xid, translate_transaction(open))).collect();
    let section = OpenSection { at, index, cluster, secret, open, sessions, clocks: Clocks::default() };
    Ok((section, Settings { rules, ..Settings::default() }))
}

pub(in crate::formats) fn decode_bucket(body: &[u8]) -> Result<Bucket, codec::Malformed> {
    let translate = |(xid, OutcomeV1(outcome, reason, index, list, prepared, others))| {
        (xid, OutcomeRecord { outcome, reason, index, list, prepared, others, extra: None })
    };
    Ok(decode_whole::<BTreeMap<Xid, OutcomeV1>>(body)?.into_iter().map(translate).collect())
}

fn translate_transaction(
    TransactionV1 { began_at, phase, branches, key, session, notes }: TransactionV1,
) -> OpenTransaction {
    let phase = match phase {
        PhaseV1::Active(expires_at) => Phase::Active { expires_at },
        PhaseV1::Voting(deadline, list, delegate) => Phase::Voting { deadline, list, delegate },
        PhaseV1::Delegated(deadline, list, delegate) => Phase::Delegated { deadline, list, delegate },
        // The time of the decision was not stored.
        PhaseV1::Decided(outcome, reason, index, list) => Phase::Decided { outcome, reason, at: began_at, index, list },
    };
    OpenTransaction { began_at, phase, branches, key, session, notes, saga: None, tenant: None }
}
