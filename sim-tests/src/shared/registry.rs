//! The transactions that clients have created.
//!
//! The registry outlives the clients: when one dies, another may resume its transactions, as a restarted process would.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use verdict_client::Branch;
use verdict_protocol::{BranchId, BranchNumber, Xid};

use crate::addresses::participant_of;

#[derive(Debug)]
pub struct TransactionRegistry(Mutex<Inner>);

#[derive(Debug)]
struct Inner {
    /// All branches of each transaction.
    created: BTreeMap<Xid, Vec<Branch>>,
    /// The branches that Commit lists, if these are not all.
    listed: BTreeMap<Xid, Vec<Branch>>,
    /// The branches that decide their transactions.
    delegates: BTreeMap<Xid, BranchNumber>,
    /// Branches that were prepared and are in no list.
    unlisted: BTreeSet<(usize, BranchId)>,
    /// Transactions whose outcome no client has received.
    open: BTreeSet<Xid>,
    /// The number of busy workers of each client.
    busy: Vec<usize>,
    /// How many more transactions may begin.
    remaining: u64,
    /// Whether no new transactions begin.
    closing: bool,
}

impl TransactionRegistry {
    #[must_use]
    pub fn new(clients: usize, transactions: u64) -> Self {
        Self(Mutex::new(Inner {
            created: BTreeMap::new(),
            listed: BTreeMap::new(),
            delegates: BTreeMap::new(),
            unlisted: BTreeSet::new(),
            open: BTreeSet::new(),
            busy: vec![0; clients],
            remaining: transactions,
            closing: false,
        }))
    }

    /// From now on no new transactions begin. Those in progress are completed.
    pub fn close(&self) {
        self.0.lock().closing = true;
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.0.lock().closing
    }

    #[must_use]
    pub fn busy_workers(&self) -> usize {
        self.0.lock().busy.iter().sum()
    }

    pub(crate) fn client_died(&self, client: usize) {
        self.0.lock().busy[client] = 0;
    }

    #[must_use]
    pub fn xids(&self) -> Vec<Xid> {
        self.0.lock().created.keys().copied().collect()
    }

    /// All branches, with their participants.
    #[must_use]
    pub fn all_branches(&self) -> BTreeSet<(usize, BranchId)> {
        let inner = self.0.lock();
        let mut all = inner.unlisted.clone();
        for (xid, branches) in &inner.created {
            let id = |number| BranchId { xid: *xid, number };
            all.extend(branches.iter().map(|branch| (participant_of(&branch.resource), id(branch.number))));
        }
        all
    }

    /// A worker of a client begins a transaction. Returns false if it must not.
    pub(crate) fn begin(&self, client: usize) -> bool {
        let mut inner = self.0.lock();
        if inner.closing || inner.remaining == 0 {
            return false;
        }
        inner.remaining -= 1;
        inner.busy[client] += 1;
        true
    }

    /// The worker is done with the transaction.
    pub(crate) fn end(&self, client: usize) {
        let mut inner = self.0.lock();
        inner.busy[client] = inner.busy[client].saturating_sub(1);
    }

    pub(crate) fn add(&self, xid: Xid, branches: Vec<Branch>) {
        let mut inner = self.0.lock();
        inner.created.insert(xid, branches);
        inner.open.insert(xid);
    }

    pub(crate) fn branches(&self, xid: Xid) -> Vec<Branch> {
        self.0.lock().created.get(&xid).cloned().unwrap_or_default()
    }

    /// Nobody may resume the transaction until [`Self::set_listed`]: it is not known yet which branches Commit lists.
    pub(crate) fn withhold(&self, xid: Xid) {
        self.0.lock().open.remove(&xid);
    }

    pub(crate) fn set_listed(&self, xid: Xid, branches: Vec<Branch>) {
        let mut inner = self.0.lock();
        inner.listed.insert(xid, branches);
        inner.open.insert(xid);
    }

    pub(crate) fn set_delegate(&self, xid: Xid, number: BranchNumber) {
        self.0.lock().delegates.insert(xid, number);
    }

    pub(crate) fn add_unlisted(&self, participant: usize, branch: BranchId) {
        self.0.lock().unlisted.insert((participant, branch));
    }

    /// A client has received the outcome.
    pub(crate) fn mark_decided(&self, xid: Xid) {
        self.0.lock().open.remove(&xid);
    }

    /// Draws a transaction to resume, with the branches that Commit lists and the delegate.
    pub(crate) fn draw_open(&self, random: &mut StdRng) -> Option<(Xid, Vec<Branch>, Option<BranchNumber>)> {
        let inner = self.0.lock();
        let at = random.random_range(0..inner.open.len().max(1));
        let xid = *inner.open.iter().nth(at)?;
        let listed = inner.listed.get(&xid).or_else(|| inner.created.get(&xid));
        Some((xid, listed?.clone(), inner.delegates.get(&xid).copied()))
    }
}
