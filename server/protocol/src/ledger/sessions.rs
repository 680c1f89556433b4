//! Client sessions: one instance of a client at a time works in a session, and its predecessors are fenced.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use super::{Change, Ledger, Limit, Phase};
use crate::{Answer, Instance, Key, LogTime, Outcome, Reason, ReasonCode, Refusal, SessionName, SessionRef, Xid};

/// The number of predecessors that are remembered, so that a late message of one of them does not open the session
/// again.
const MAX_PAST: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Session {
    pub(super) epoch: u64,
    instance: Instance,
    /// Predecessors, the oldest first.
    past: Vec<Instance>,
    touched: LogTime,
    /// Its undecided transactions.
    #[serde(skip)]
    pub(crate) undecided: BTreeSet<Xid>,
}

pub(crate) type Sessions = BTreeMap<SessionName, Session>;

impl Ledger {
    pub(super) fn open_session(&mut self, name: &SessionName, instance: Instance, changes: &mut Vec<Change>) -> Answer {
        let at = self.at;
        let horizon = self.horizon();
        let limit = self.settings.rules.max_sessions;
        if !self.sessions.contains_key(name) && self.sessions.len() as u64 >= limit {
            // Drops unused sessions. A client that comes back to one of them is fenced, and opens it again.
            self.sessions.retain(|_, session| session.touched >= horizon || !session.undecided.is_empty());
            if self.sessions.len() as u64 >= limit {
                return Err(Refusal::Limit { what: Limit::Sessions.of().to_owned(), limit });
            }
        }
        let tenant = name.tenant().and_then(|tenant| self.settings.tenants.get_key_value(tenant));
        if let Some((tenant, _)) = tenant.filter(|_| !self.sessions.contains_key(name)) {
            let of_tenant = || self.sessions.keys().filter(|other| other.tenant() == name.tenant()).count() as u64;
            self.check_quota(tenant, Limit::Sessions, of_tenant)?;
        }
        let epoch = self.incarnation();
        let new = || Session { epoch, instance, past: Vec::new(), touched: at, undecided: BTreeSet::new() };
        let session = self.sessions.entry(name.clone()).or_insert_with(new);
        if session.instance != instance {
            if session.past.contains(&instance) {
                return Err(Refusal::Fenced);
            }
            if session.past.len() >= MAX_PAST {
                session.past.remove(0);
            }
            session.past.push(std::mem::replace(&mut session.instance, instance));
            session.epoch += 1;
        }
        session.touched = at;
        let undecided: Vec<Xid> = session.undecided.iter().copied().collect();
        for xid in undecided {
            let active = self.transaction(xid).is_some_and(|open| matches!(open.phase, Phase::Active { .. }));
            if active && self.belongs_to_predecessor(xid) && !self.is_frozen(xid) {
                let reason = Reason::new(ReasonCode::Fenced, format!("another instance has opened session {name}"));
                self.decide(xid, Outcome::Aborted, Some(reason), changes);
            }
        }
        Ok(())
    }

    /// Takes every session from its instance, which a lost cluster may have replaced.
    pub(crate) fn fence_sessions(&mut self, epoch: u64) {
        for session in self.sessions.values_mut() {
            session.past.push(std::mem::replace(&mut session.instance, Instance([0; 16])));
            session.epoch = epoch;
        }
    }

    /// Checks that the session is current, and marks it as used.
    pub(super) fn check_session(&mut self, session: Option<&SessionRef>) -> Answer {
        let Some(SessionRef { name, epoch }) = session else { return Ok(()) };
        match self.sessions.get_mut(name) {
            Some(known) if known.epoch == *epoch => {
                known.touched = self.at;
                Ok(())
            }
            Some(_) | None => Err(Refusal::Fenced),
        }
    }

    /// Whether the session is current. Changes nothing.
    pub(super) fn is_current_session(&self, session: Option<&SessionRef>) -> bool {
        session.is_none_or(|of| self.sessions.get(&of.name).is_some_and(|known| known.epoch == of.epoch))
    }

    /// The epoch in which this instance has opened the session, and whether a transaction of a predecessor is still
    /// undecided. None if another instance has opened the session since.
    #[must_use]
    pub fn session(&self, name: &SessionName, instance: Instance) -> Option<(u64, bool)> {
        let session = self.sessions.get(name).filter(|session| session.instance == instance)?;
        let waits = session.undecided.iter().any(|xid| self.belongs_to_predecessor(*xid));
        Some((session.epoch, waits))
    }

    /// An undecided transaction of an earlier instance, for which the current one has to wait.
    #[must_use]
    pub fn session_waits_for(&self, name: &SessionName) -> Option<Xid> {
        let mut undecided = self.sessions.get(name)?.undecided.iter().copied();
        undecided.find(|xid| self.belongs_to_predecessor(*xid))
    }

    /// Assigns a transaction to the session in which it begins or is committed.
    pub(super) fn attach_session(&mut self, xid: Xid, session: Option<&SessionRef>) {
        let Some(session) = session else { return };
        let Some(open) = self.open.get_mut(&xid).map(Arc::make_mut) else { return };
        open.session = Some(session.clone());
        let undecided = !matches!(open.phase, Phase::Decided { .. });
        if let Some(known) = self.sessions.get_mut(&session.name).filter(|_| undecided) {
            known.undecided.insert(xid);
        }
    }

    /// After the decision: frees the idempotency key, or keeps it if the transaction committed, and removes the
    /// transaction from its session.
    pub(super) fn release_key_and_session(
        &mut self,
        xid: Xid,
        key: Option<&Key>,
        session: Option<&SessionRef>,
        outcome: Outcome,
    ) {
        match (key, outcome) {
            (Some(key), Outcome::Committed) => {
                let work = self.work_of_open(xid);
                self.keys.keep(key, self.index, work, self.at, &self.settings.rules, self.version);
            }
            (Some(key), Outcome::Aborted) => self.keys.release(key),
            (None, _) => {}
        }
        if let Some(session) = session.and_then(|session| self.sessions.get_mut(&session.name)) {
            session.undecided.remove(&xid);
        }
    }

    fn belongs_to_predecessor(&self, xid: Xid) -> bool {
        let of = self.transaction(xid).and_then(|open| open.session.as_ref());
        of.is_some_and(|of| self.sessions.get(&of.name).is_some_and(|session| session.epoch > of.epoch))
    }
}
