//! A simulated participant: accounts, seats and lists that branches change.
//!
//! ```text
//!   money:ACCOUNT:CHANGE   changes the balance, refused below zero; a change of 0 is READ_ONLY
//!   seat:SEAT:book         refused if the seat is booked, or reserved by another branch
//!   seat:SEAT:free         refused if the seat is free, or reserved by another branch
//!   list:LIST:append       appends the transaction's id
//! ```
//!
//! A step of a saga does one of these too. [`StepMode`] says when it takes effect.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use parking_lot::Mutex;
use verdict_participant::{Reservation, memory::MemoryService};
use verdict_protocol::{BranchId, Reason, StepOutput, StepResult, Xid};

use crate::{
    history::{Effect, EventKind, History, now},
    plan::{ACCOUNTS, Host, LISTS, OPENING, SEATS},
};

/// The reason code for a seat that another branch has reserved.
const SEAT_RESERVED: &str = "SEAT_PROMISED";

/// What a branch changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    Money { account: u32, change: i64 },
    Book { seat: u32 },
    Free { seat: u32 },
    Append { list: u32 },
}

/// How a step of a saga takes effect. The first part of its payload; without it, the step reserves its operation, and
/// takes effect when the saga has committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepMode {
    /// It takes effect at once.
    AtOnce,
    /// The same, and it needs a message when the saga has committed.
    WithConfirm,
    /// It takes effect at once, but refuses the first time: if that is final, it never takes effect.
    Busy,
}

impl StepMode {
    const ALL: [Self; 3] = [Self::AtOnce, Self::WithConfirm, Self::Busy];

    #[must_use]
    pub const fn prefix(self) -> &'static str {
        match self {
            Self::AtOnce => "step:",
            Self::WithConfirm => "hold:",
            Self::Busy => "busy:",
        }
    }

    fn of(payload: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|mode| payload.starts_with(mode.prefix().as_bytes()))
    }
}

/// A participant's data. Clones share it: a refused reservation changes nothing, so there is nothing to undo.
#[derive(Clone, Debug)]
pub struct Participant {
    host: Host,
    history: History,
    tables: Arc<Mutex<Tables>>,
}

/// The data, and the operations that branches have reserved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tables {
    pub balances: BTreeMap<u32, i64>,
    /// Whether the seat is booked.
    pub seats: BTreeMap<u32, bool>,
    pub lists: BTreeMap<u32, Vec<Xid>>,
    pub reserved: BTreeMap<BranchId, Operation>,
    /// Steps that have refused once because they were busy.
    busy: BTreeSet<BranchId>,
}

impl Tables {
    /// All money, including what is reserved.
    #[must_use]
    pub fn sum(&self) -> i64 {
        let held = self.reserved.values().map(|operation| match operation {
            Operation::Money { change, .. } => (-change).max(0),
            Operation::Book { .. } | Operation::Free { .. } | Operation::Append { .. } => 0,
        });
        self.balances.values().sum::<i64>() + held.sum::<i64>()
    }

    /// Reserves an operation. Money that is taken leaves its account at once.
    fn reserve(&mut self, branch: BranchId, operation: Operation) -> Result<(), Reason> {
        let refused = |text: &str, code: &str| Err(Reason::refused(text, code, false));
        match operation {
            Operation::Money { account, change } => {
                let Some(balance) = self.balances.get_mut(&account) else {
                    return refused("no such account", "ACCOUNT");
                };
                // An undone step may have left a debt.
                if change < 0 && *balance + change < 0 {
                    return refused("insufficient funds", "FUNDS");
                }
                *balance += change.min(0);
            }
            Operation::Book { seat } | Operation::Free { seat } => {
                let seat_of = |other: &Operation| match other {
                    Operation::Book { seat } | Operation::Free { seat } => Some(*seat),
                    Operation::Money { .. } | Operation::Append { .. } => None,
                };
                if self.reserved.values().any(|other| seat_of(other) == Some(seat)) {
                    return refused("the seat is promised to somebody else", SEAT_RESERVED);
                }
                if self.seats.get(&seat) != Some(&matches!(operation, Operation::Free { .. })) {
                    return refused("the seat is taken, or not taken", "SEAT");
                }
            }
            Operation::Append { list } => {
                if !self.lists.contains_key(&list) {
                    return refused("no such list", "LIST");
                }
            }
        }
        self.reserved.insert(branch, operation);
        Ok(())
    }

    fn confirm(&mut self, branch: BranchId, operation: Operation) {
        let reserved = self.reserved.remove(&branch).is_some();
        match operation {
            Operation::Money { account, change } => {
                // Reserved money has already left the account.
                if change > 0 || !reserved {
                    *self.balances.entry(account).or_default() += change;
                }
            }
            Operation::Book { seat } => drop(self.seats.insert(seat, true)),
            Operation::Free { seat } => drop(self.seats.insert(seat, false)),
            Operation::Append { list } => self.lists.entry(list).or_default().push(branch.xid),
        }
    }

    fn cancel(&mut self, branch: BranchId) {
        if let Some(Operation::Money { account, change }) = self.reserved.remove(&branch) {
            *self.balances.entry(account).or_default() -= change.min(0);
        }
    }

    /// Compensates an operation that has taken effect. Others may have changed the data since, so this adds and
    /// removes, and does not restore.
    fn undo(&mut self, branch: BranchId, operation: Operation) {
        match operation {
            Operation::Money { account, change } => *self.balances.entry(account).or_default() -= change,
            Operation::Append { list } => {
                let list = self.lists.entry(list).or_default();
                if let Some(last) = list.iter().rposition(|xid| *xid == branch.xid) {
                    list.remove(last);
                }
            }
            Operation::Book { .. } | Operation::Free { .. } => unreachable!("sagas reserve seats"),
        }
    }
}

impl Participant {
    #[must_use]
    pub fn open(host: Host, history: History) -> Self {
        let tables = Tables {
            balances: (0..ACCOUNTS).map(|account| (account, OPENING)).collect(),
            seats: (0..SEATS).map(|seat| (seat, false)).collect(),
            lists: (0..LISTS).map(|list| (list, Vec::new())).collect(),
            reserved: BTreeMap::new(),
            busy: BTreeSet::new(),
        };
        Self { host, history, tables: Arc::new(Mutex::new(tables)) }
    }

    #[must_use]
    pub fn tables(&self) -> Tables {
        self.tables.lock().clone()
    }

    /// How often the transaction is in the list.
    #[must_use]
    pub fn appended(&self, list: u32, xid: Xid) -> usize {
        self.tables.lock().lists.get(&list).map_or(0, |list| list.iter().filter(|other| **other == xid).count())
    }

    fn record(&self, branch: BranchId, effect: Effect) {
        self.history.record(self.host, EventKind::Effect { branch, effect });
    }

    /// Applies a branch's operation, even if it is not reserved.
    pub fn apply(&self, branch: BranchId, payload: &[u8]) {
        let Some(operation) = Operation::parse(payload) else { return };
        self.tables.lock().confirm(branch, operation);
        self.record(branch, Effect::Confirmed);
    }
}

impl MemoryService for Participant {
    fn reserve(&mut self, branch: BranchId, payload: &[u8]) -> Reservation {
        let Some(operation) = Operation::parse(payload) else {
            return Reservation::Refused(Reason::refused("no such instruction", "PAYLOAD", false));
        };
        if matches!(operation, Operation::Money { change: 0, .. }) {
            return Reservation::ReadOnly;
        }
        let reserved = self.tables.lock().reserve(branch, operation);
        if let Err(reason) = reserved {
            if reason.source_code == SEAT_RESERVED {
                self.history.record(self.host, EventKind::SeatConflict { branch });
            }
            return Reservation::Refused(reason);
        }
        self.record(branch, Effect::Reserved);
        Reservation::Reserved
    }

    fn run_step(&mut self, branch: BranchId, payload: &[u8], _: &[StepResult]) -> Reservation {
        let (Some(mode), Some(operation)) = (StepMode::of(payload), Operation::parse(payload)) else {
            return self.reserve(branch, payload);
        };
        let tables = &mut *self.tables.lock();
        if mode == StepMode::Busy && tables.busy.insert(branch) {
            return Reservation::Refused(Reason::refused("busy", "BUSY", false));
        }
        if let Err(reason) = tables.reserve(branch, operation) {
            return Reservation::Refused(reason);
        }
        tables.confirm(branch, operation);
        self.record(branch, Effect::Done);
        // It differs if the step runs again.
        let result = now().as_nanos().to_string().into_bytes();
        Reservation::Done(StepOutput { result, no_confirm: mode != StepMode::WithConfirm })
    }

    fn confirm(&mut self, branch: BranchId, payload: &[u8]) {
        match StepMode::of(payload) {
            Some(_) => self.record(branch, Effect::Confirmed),
            None => self.apply(branch, payload),
        }
    }

    fn cancel(&mut self, branch: BranchId, payload: &[u8]) {
        if let (Some(_), Some(operation)) = (StepMode::of(payload), Operation::parse(payload)) {
            self.tables.lock().undo(branch, operation);
            self.record(branch, Effect::Undone);
        } else {
            self.tables.lock().cancel(branch);
            self.record(branch, Effect::Cancelled);
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Money { account, change } => write!(f, "money:{account}:{change}"),
            Self::Book { seat } => write!(f, "seat:{seat}:book"),
            Self::Free { seat } => write!(f, "seat:{seat}:free"),
            Self::Append { list } => write!(f, "list:{list}:append"),
        }
    }
}

impl Operation {
    /// The payload of a branch, padded with `filler` bytes.
    #[must_use]
    pub fn payload(self, filler: usize) -> String {
        format!("{self}:{:x<filler$}", "")
    }

    #[must_use]
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let payload = StepMode::of(payload).map_or(payload, |mode| &payload[mode.prefix().len()..]);
        let mut parts = std::str::from_utf8(payload).ok()?.split(':');
        let (kind, which, how) = (parts.next()?, parts.next()?.parse().ok()?, parts.next()?);
        Some(match (kind, how) {
            ("money", change) => Self::Money { account: which, change: change.parse().ok()? },
            ("seat", "book") => Self::Book { seat: which },
            ("seat", "free") => Self::Free { seat: which },
            ("list", "append") => Self::Append { list: which },
            _ => return None,
        })
    }
}
