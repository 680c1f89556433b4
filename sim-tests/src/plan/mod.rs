//! The plan of a run, drawn from its seed: the size of the cluster, the kinds of faults and how often each strikes.

mod clocks;
mod fault;
mod outage;
mod short;
mod timeouts;
mod trigger;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::{Range, RangeInclusive},
    time::Duration,
};

use clap::ValueEnum;
use rand::{RngExt as _, rngs::StdRng};
use verdict_protocol::{CACHED_BLOCKS, Rules};

use self::clocks::skews;
pub use self::{
    clocks::{COMMON_OFFSETS_MS, LARGE_OFFSETS_MS},
    fault::{Fault, Timing},
    outage::{Absence, Direction, Others, Outage},
    timeouts::{ELECTION_MOST, HOLD, Timeouts},
    trigger::{Moment, Trigger},
};
use crate::{
    flaws::Flaw,
    randomness::{pick, stream},
};

/// Accounts of each participant.
pub const ACCOUNTS: u32 = 5;
/// The opening balance of each account.
pub const OPENING: i64 = 100;
/// Seats of each participant.
pub const SEATS: u32 = 4;
/// Lists of each participant.
pub const LISTS: u32 = 2;

/// The kind of run that a seed stands for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Kind {
    /// A few transactions, and faults at events of the protocol
    #[default]
    Short,
    /// Hundreds of transactions, and faults at random times
    Long,
    /// One of the scripts, such as a restore or a deadlock, with random details
    Scripted,
    /// Scripts with large entries and snapshots on links of little bandwidth, and with nodes that take no part
    Narrow,
}

impl Kind {
    #[must_use]
    pub fn is_scripted(self) -> bool {
        matches!(self, Self::Scripted | Self::Narrow)
    }
}

/// The name on the command line.
impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().expect("no kind is hidden").get_name())
    }
}

/// What happens to single messages on links that are not cut.
#[derive(Clone, Copy, Debug, Default)]
pub struct MessageFaults {
    /// The probabilities that a message or its reply is lost, that a message arrives twice, and that it is delayed.
    pub loss: f64,
    pub duplicate: f64,
    pub delay: f64,
    pub max_delay: Duration,
}

/// How often a participant misbehaves when it receives Prepare: probabilities.
#[derive(Clone, Copy, Debug, Default)]
pub struct ParticipantFaults {
    /// It refuses without a reason.
    pub refuses: f64,
    /// It takes long to vote, sometimes longer than the timeout.
    pub stalls: f64,
    /// It dies after it has recorded its vote, before it answers.
    pub dies_voting: f64,
    /// It dies between its vote and the outcome.
    pub dies_in_doubt: f64,
}

/// A simulated machine with its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    Node(u64),
    Participant(usize),
    Client(usize),
    Admin,
}

/// The error of a wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct Skew {
    pub offset_ms: i64,
    /// In parts per million.
    pub drift: i64,
}

#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    pub kind: Kind,
    pub flaw: Option<Flaw>,
    pub nodes: u64,
    pub participants: usize,
    /// XA databases, each with an agent. They are the participants with the highest numbers.
    pub databases: usize,
    /// Participants that open a stream to the cluster. The others have an endpoint.
    pub streams: BTreeSet<usize>,
    /// The faults that end by themselves.
    pub faults: BTreeMap<Fault, Timing>,
    pub outage: Option<Outage>,
    /// How long faults strike and clients begin transactions.
    pub length: Duration,
    pub clients: usize,
    /// The number of transactions that all clients begin, at most.
    pub transactions: u64,
    /// The number of concurrent transactions of each client.
    pub workers: usize,
    /// The longest pause of a worker between two transactions.
    pub max_pause: Duration,
    pub latency: Range<Duration>,
    pub message_faults: MessageFaults,
    pub participant_faults: ParticipantFaults,
    /// How long a sync takes.
    pub sync: Duration,
    pub skews: BTreeMap<Host, Skew>,
    /// The node whose clock may be far off.
    pub skewed_node: u64,
    pub snapshot_every: u64,
    pub keep_entries: u64,
    /// The size of a log file. Small ones fill up, and are purged, within a run.
    pub segment_bytes: u64,
    /// How many blocks of tables a node keeps in memory.
    pub cached_blocks: usize,
    pub rules: Rules,
    pub timeouts: Timeouts,
    /// How long the cluster waits for a client to settle the branches that it prepared itself.
    pub settle_grace: Duration,
    /// Whether a client watches the cluster's events.
    pub has_watcher: bool,
    /// The number of events that each node keeps for watchers.
    pub watch_buffer: usize,
    /// Whether an operator resolves transactions that stay open.
    pub has_operator: bool,
    /// It has one kind of fault, which always affects the leader and lasts nine seconds.
    pub is_focused: bool,
    /// The cluster starts at the lowest version that it serves, and an admin upgrades it.
    pub upgrades: bool,
    /// Whether the last database is an `xa` resource, which two instances of an application serve.
    pub has_xa: bool,
    /// Whether nodes offer the stream of calls.
    pub multiplexes: bool,
    /// Whether the clients belong to a tenant.
    pub has_tenant: bool,
    /// Whether another tenant runs sagas with web steps, signals and timers.
    pub has_web_sagas: bool,
    /// So many of these wait until the faults are over.
    pub waiting_sagas: usize,
    /// `restart = "strict"`
    pub is_strict: bool,
    /// The faults end with the loss of all nodes, and a restore from a backup.
    pub loses_cluster: bool,
    /// Sagas whose step always fails, hangs or is slow. They arrive at one participant before all other work.
    pub bad_sagas: usize,
}

impl Plan {
    /// Draws the plan of a short run. It does not depend on the flaw.
    #[must_use]
    pub fn draw_short(seed: u64, flaw: Option<Flaw>) -> Self {
        Self { flaw, ..short::shorten(Self::draw_long(seed, None)) }
    }

    /// Draws the plan of a long run. It does not depend on the flaw.
    #[must_use]
    pub fn draw_long(seed: u64, flaw: Option<Flaw>) -> Self {
        let random = &mut stream(seed, "plan");
        let (watching, folders) = (&mut stream(seed, "watching"), &mut stream(seed, "folders"));
        let fault_free = random.random_bool(0.06);
        let mut faults = BTreeMap::new();
        let share = *pick(random, &[0.2, 0.4, 0.7]);
        for fault in Fault::ALL {
            let (least, most) = fault.gaps();
            // These kinds were added later. They have a stream of their own, so that older seeds still give the same
            // plan.
            let added_later = matches!(fault, Fault::RemoveFolder | Fault::PutBackFolder | Fault::AllClocksJump);
            let random = if added_later { &mut *folders } else { &mut *random };
            let members = &mut stream(seed, "changes of members");
            let (random, share) = if fault == Fault::ChangeMembers { (members, 0.15) } else { (random, share) };
            let own = &mut stream(seed, &format!("plan of {fault}"));
            let is_long = matches!(fault, Fault::HalfConnect | Fault::HangDisk);
            let (random, share) = if is_long { (own, 0.2) } else { (random, share) };
            let (drawn, gap) = (random.random_bool(share), random.random_range(least..=most));
            if drawn && !fault_free {
                faults.insert(fault, Timing::Every(Duration::from_millis(gap)));
            }
        }
        let message_faults = message_faults(random);
        let participant_faults = participant_faults(random);
        // Larger clusters run for a shorter time, to limit the cost of a seed.
        let nodes = *pick(random, &[3, 3, 3, 3, 5]);
        let participants = random.random_range(2..=6);
        let clients = *pick(random, &[2, 2, 3, 3, 4, 4, 6, 8]);
        let workers = if clients > 4 { random.random_range(1..=2) } else { random.random_range(2..=4) };
        let longest = if nodes > 3 { 9_000 } else { 16_000 };
        let skewed_node = random.random_range(1..=nodes);
        let upgrades = !fault_free && stream(seed, "upgrades").random_bool(0.3);
        let features = &mut stream(seed, "features");
        // Without this draw, the recorded seeds would give other plans.
        pick(features, &[(); 3]);
        let is_strict = features.random_bool(if faults.contains_key(&Fault::PutBackFolder) { 0.3 } else { 0.03 });
        let mut plan = Self {
            seed,
            kind: Kind::Long,
            flaw,
            nodes,
            participants,
            databases: *pick(&mut stream(seed, "databases"), &[0, 0, 1, 2]),
            streams: streams(seed, participants),
            faults,
            outage: None,
            length: Duration::from_millis(random.random_range(4_000..longest)),
            clients,
            transactions: u64::MAX,
            workers,
            max_pause: Duration::from_millis(*pick(random, &[0, 10, 40, 200])),
            latency: Duration::from_micros(100)..Duration::from_micros(*pick(random, &[300, 1_500, 4_000])),
            message_faults: if fault_free { MessageFaults::default() } else { message_faults },
            participant_faults: if fault_free { ParticipantFaults::default() } else { participant_faults },
            sync: Duration::from_micros(*pick(random, &[1_000, 1_000, 3_000, 10_000])),
            skews: skews(random, (nodes, participants, clients), skewed_node),
            skewed_node,
            snapshot_every: *pick(random, &[20, 60, 5_000]),
            keep_entries: *pick(random, &[0, 10, 500]),
            segment_bytes: *pick(random, &[8 << 10, 32 << 10, 1 << 20]),
            cached_blocks: *pick(&mut stream(seed, "cache"), &[0, 0, 0, 1, 4, CACHED_BLOCKS]),
            rules: Rules::default(),
            timeouts: Timeouts::draw(&mut stream(seed, "timeouts"), fault_free, &[2_500, 2_500, 1_000]),
            settle_grace: Duration::from_millis(*pick(random, &[0, 200, 1_000])),
            has_watcher: watching.random_bool(0.5),
            watch_buffer: *pick(watching, &[30, 300, 50_000]),
            upgrades,
            is_strict,
            has_xa: features.random_bool(0.3),
            multiplexes: features.random_bool(0.4),
            has_tenant: features.random_bool(0.2) && !fault_free,
            has_web_sagas: features.random_bool(0.35),
            waiting_sagas: *pick(features, &[0, 0, 70]),
            loses_cluster: features.random_bool(0.12) && !fault_free,
            bad_sagas: *pick(
                &mut stream(seed, "bad sagas"),
                if fault_free { &[0, 240, 240] } else { &[0, 0, 0, 0, 0, 0, 0, 12] },
            ),
            is_focused: false,
            has_operator: !fault_free && stream(seed, "operator").random_bool(0.25),
        };
        if random.random_bool(0.25) {
            plan.rules = Rules { retention_ms: 4_000, max_lifetime_ms: 8_000, bucket_ms: 1_000, ..plan.rules };
        }
        // A strict node needs all others for each start.
        if !fault_free && !plan.is_strict && !plan.loses_cluster {
            let begins = plan.length / 2..plan.length * 9 / 10;
            plan.outage = Outage::draw(&mut stream(seed, "outage"), nodes, begins, &[0, 0, 30]);
        }
        plan
    }

    /// The plan of a second run, for some seeds. Among other faults, the bounds on these two seldom apply.
    pub(crate) fn focused(&self) -> Option<Self> {
        let fault = match self.seed % 50 {
            _ if self.is_focused || self.kind != Kind::Long => return None,
            23 => Fault::HalfConnect,
            47 => Fault::HangDisk,
            _ => return None,
        };
        Some(Self {
            is_focused: true,
            faults: [(fault, Timing::Every(Duration::from_secs(1)))].into(),
            outage: None,
            length: Duration::from_secs(12),
            databases: 2,
            message_faults: MessageFaults::default(),
            participant_faults: ParticipantFaults::default(),
            upgrades: false,
            is_strict: false,
            loses_cluster: false,
            bad_sagas: 0,
            ..self.clone()
        })
    }

    /// Whether nothing goes wrong in this run.
    #[must_use]
    pub fn is_fault_free(&self) -> bool {
        let ParticipantFaults { refuses, stalls, dies_voting, dies_in_doubt } = self.participant_faults;
        let probabilities =
            [self.message_faults.loss, self.message_faults.delay, refuses, stalls, dies_voting, dies_in_doubt];
        self.faults.is_empty()
            && self.outage.is_none()
            && self.flaw.is_none()
            && probabilities.iter().all(|probability| *probability == 0.0)
    }

    /// Whether the participant is an XA database. These keep no tombstones.
    #[must_use]
    pub fn is_database(&self, host: Host) -> bool {
        matches!(host, Host::Participant(participant) if participant >= self.participants)
    }

    /// The database that is an `xa` resource.
    #[must_use]
    pub fn xa_participant(&self) -> Option<usize> {
        (self.has_xa && self.databases > 0).then(|| self.participants + self.databases - 1)
    }

    /// The first members, and the node that may replace one.
    #[must_use]
    pub fn all_nodes(&self) -> RangeInclusive<u64> {
        1..=self.nodes + u64::from(self.faults.contains_key(&Fault::ChangeMembers))
    }

    /// The longest time that a delayed or repeated message takes to arrive, or a stalled request to take effect.
    #[must_use]
    pub fn longest_delay(&self) -> Duration {
        let stall = match (self.participant_faults.stalls > 0.0, self.databases > 0) {
            (true, _) => self.timeouts.longest_stall(),
            (false, true) => self.longest_database_delay(),
            (false, false) => Duration::ZERO,
        };
        stall.max(self.message_faults.max_delay * 4)
    }

    #[must_use]
    pub fn longest_database_delay(&self) -> Duration {
        self.timeouts.longest_stall() / 2
    }

    /// Whether outcomes are forgotten during the run.
    #[must_use]
    pub fn forgets(&self) -> bool {
        self.rules.retention_ms < 60_000
    }
}

/// In some runs no participant uses a stream, in others all do.
fn streams(seed: u64, participants: usize) -> BTreeSet<usize> {
    let random = &mut stream(seed, "streams");
    let share = *pick(random, &[0.0, 0.3, 0.6, 1.0]);
    (0..participants).filter(|_| random.random_bool(share)).collect()
}

fn message_faults(random: &mut StdRng) -> MessageFaults {
    MessageFaults {
        loss: *pick(random, &[0.0, 0.0, 0.01, 0.06]),
        duplicate: *pick(random, &[0.0, 0.02, 0.15]),
        delay: *pick(random, &[0.0, 0.02, 0.15]),
        max_delay: Duration::from_millis(*pick(random, &[10, 100, 1_500])),
    }
}

fn participant_faults(random: &mut StdRng) -> ParticipantFaults {
    ParticipantFaults {
        refuses: *pick(random, &[0.0, 0.02, 0.1]),
        stalls: *pick(random, &[0.0, 0.0, 0.01, 0.04]),
        dies_voting: *pick(random, &[0.0, 0.0, 0.005, 0.02]),
        dies_in_doubt: *pick(random, &[0.0, 0.0, 0.005, 0.02]),
    }
}
