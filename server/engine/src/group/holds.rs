//! Which applications still hold their transactions, as far as this leader has heard.
//!
//! Holds only spare slow applications. No outcome depends on them, because the log orders an abort against a late Commit.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use verdict_client::{Caller, Role};
use verdict_protocol::{BranchId, ResourceName, Settings, TenantName, Xid, holds_its_key, needs_holds};
use verdict_raft_log::Replica;

use super::{Group, hold_pace::HoldPace};

const DEFAULT_HOLD: Duration = Duration::from_millis(1_500);
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// A leader that has not run, or not heard from its peers, for this long may have missed holds too.
const MAX_GAP: Duration = Duration::from_millis(600);
/// How long a transaction is kept after a sweep has last asked about it.
const KEEP_FOR: Duration = Duration::from_secs(120);

/// Callers that may hold the same transactions.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Holders {
    Unrestricted,
    Clients(Option<TenantName>),
}

impl Holders {
    pub(crate) fn of(caller: Option<&Caller>, settings: &Settings) -> Self {
        let client = caller.filter(|caller| caller.role == Role::Client);
        client.map_or(Self::Unrestricted, |client| Self::Clients(settings.tenant_of(client).cloned()))
    }

    fn may_use(&self, resource: &ResourceName, settings: &Settings) -> bool {
        match self {
            Self::Unrestricted => true,
            Self::Clients(tenant) => settings.may_use(tenant.as_ref(), resource),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Holds(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// A program that embeds a node may not serve `Holds`.
    is_served: bool,
    timeout: Option<Duration>,
    /// The first and the last check of an unbroken series that found this node able to receive holds.
    listening: Option<(Instant, Instant)>,
    /// Only sweeps add transactions, so callers cannot fill it.
    prepared: BTreeMap<Xid, Prepared>,
    /// The last hold of each transaction that has a key and is not asked to commit yet.
    keyed: BTreeMap<Xid, Instant>,
    pace: HoldPace,
    /// The longest of the recent pauses that clients were given, and when the last one ends.
    pauses: BTreeMap<Holders, (Duration, Instant)>,
}

#[derive(Debug)]
struct Prepared {
    /// The last hold, or the first sight.
    heard_at: Instant,
    swept_at: Instant,
}

impl Holds {
    pub(crate) fn set_served(&self) {
        self.0.lock().is_served = true;
    }

    pub(crate) fn set_timeout(&self, timeout: Duration) {
        self.0.lock().timeout = Some(timeout);
    }

    fn record(&self, xid: Xid, now: Instant) {
        self.0.lock().prepared.entry(xid).and_modify(|prepared| prepared.heard_at = now);
    }

    /// The pause for the caller of a hold, if this node gets too many. A follower records it too, because it may be elected.
    pub(crate) fn take_turn(&self, holders: &Holders, now: Instant, is_leader_slow: bool) -> Option<Duration> {
        let pause = self.0.lock().pace.take_turn(holders, now, is_leader_slow)?;
        self.record_pause(holders.clone(), pause, now);
        Some(pause)
    }

    /// It counts for all branches at their resources: the client may prepare others meanwhile.
    pub(crate) fn record_pause(&self, holders: Holders, pause: Duration, now: Instant) {
        let mut state = self.0.lock();
        let timeout = state.timeout();
        state.pauses.retain(|_, (_, end)| now <= *end + timeout);
        let (longest, end) = state.pauses.entry(holders).or_insert((pause, now));
        (*longest, *end) = (pause.max(*longest), (now + pause).max(*end));
    }

    /// A client's connection has waited this long to be read. Holds may be as late.
    pub(crate) fn record_read_delay(&self, delay: Duration, now: Instant) {
        self.0.lock().pace.record_delay(delay, now);
        if delay > MAX_GAP {
            self.stop_listening();
        }
    }

    pub(super) fn stop_listening(&self) {
        self.0.lock().listening = None;
    }

    fn keep_listening(&self, now: Instant) {
        let mut state = self.0.lock();
        state.listening = Some((state.listening_since(now), now));
        state.prepared.retain(|_, prepared| now - prepared.swept_at <= KEEP_FOR);
        let longest_silence = KEEP_FOR.max(state.timeout());
        state.keyed.retain(|_, heard_at| now - *heard_at <= longest_silence);
    }

    fn time_left(&self, xid: Xid, may_hold: impl Fn(&Holders) -> bool, now: Instant) -> Option<Duration> {
        let mut state = Some(self.0.lock()).filter(|state| state.is_served)?;
        let prepared = state.prepared.entry(xid).or_insert(Prepared { heard_at: now, swept_at: now });
        prepared.swept_at = now;
        let heard_at = prepared.heard_at;
        Some(state.time_left_after(heard_at, may_hold, now))
    }

    /// For a transaction with a key, which began `age` ago.
    fn is_silent(&self, xid: Xid, age: Duration, may_hold: impl Fn(&Holders) -> bool, now: Instant) -> bool {
        let state = self.0.lock();
        let began_at = now.checked_sub(age).unwrap_or_else(|| state.listening_since(now));
        let heard_at = state.keyed.get(&xid).copied().unwrap_or(began_at);
        state.is_served && state.time_left_after(heard_at, may_hold, now).is_zero()
    }
}

impl State {
    fn time_left_after(&self, heard_at: Instant, may_hold: impl Fn(&Holders) -> bool, now: Instant) -> Duration {
        let heard_at = heard_at.max(self.listening_since(now));
        let pauses = self.pauses.iter().filter(|(holders, _)| may_hold(holders));
        let silent_since =
            pauses.map(|(_, (longest, end))| (heard_at + *longest).min(*end)).fold(heard_at, Instant::max);
        (silent_since + self.timeout()).saturating_duration_since(now)
    }

    fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(DEFAULT_HOLD)
    }

    fn listening_since(&self, now: Instant) -> Instant {
        self.listening.filter(|(_, last)| now - *last <= MAX_GAP).map_or(now, |(first, _)| first)
    }
}

impl Group {
    pub(crate) fn record_hold(&self, xid: Xid, now: Instant) {
        self.holds.record(xid, now);
        if self.read(|ledger, _| holds_its_key(ledger, xid)) {
            self.holds.0.lock().keyed.insert(xid, now);
        }
    }

    /// Whether the application of a transaction has promised holds for its key, and is silent.
    pub(crate) fn has_left_key(&self, xid: Xid) -> bool {
        let now = self.now();
        let open = self.read(|ledger, _| {
            let open = ledger.transaction(xid).filter(|_| holds_its_key(ledger, xid))?;
            Some((Holders::Clients(open.tenant.clone()), Duration::from_millis(now.since(open.began_at))))
        });
        let Some((clients, age)) = open else { return false };
        let may_hold = |holders: &Holders| *holders == Holders::Unrestricted || *holders == clients;
        self.holds.is_silent(xid, age, may_hold, Instant::now())
    }

    /// How long the application of a prepared branch may still be silent. None if silence does not abort its transaction.
    pub(crate) fn until_abandoned(&self, resource: &ResourceName, branch: BranchId) -> Option<Duration> {
        let settings = self.read(|ledger, _| needs_holds(ledger, branch).then(|| Arc::clone(ledger.settings())))?;
        self.holds.time_left(branch.xid, |holders| holders.may_use(resource, &settings), Instant::now())
    }
}

/// Records whether holds can arrive. Never returns.
pub(crate) async fn check_listening(group: Arc<Group>, replica: Replica, heartbeat: Duration) {
    loop {
        let has_peers = || replica.since_quorum_reply().is_some_and(|since| since <= MAX_GAP.max(heartbeat * 4));
        if group.leads() && (group.clocks.voter_count() == 1 || has_peers()) {
            group.holds.keep_listening(Instant::now());
        } else {
            group.holds.stop_listening();
        }
        group.holds.0.lock().pace.record_timer(Instant::now(), CHECK_EVERY);
        sleep(CHECK_EVERY).await;
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use verdict_protocol::LogTime;

    use super::*;

    #[test]
    fn silence_counts_only_while_the_leader_listens() {
        let (holds, start, xid) = (Holds::default(), Instant::now(), Xid::new(LogTime::default(), 0, 1));
        let at = |ms| start + Duration::from_millis(ms);
        let listen = |from, to| (from..=to).step_by(200).for_each(|ms| holds.keep_listening(at(ms)));
        let left =
            |ms| holds.time_left(xid, |holders| *holders == Holders::Unrestricted, at(ms)).map(|left| left.as_millis());
        holds.record(xid, at(0));
        assert!(holds.0.lock().prepared.is_empty());
        assert_eq!(left(0), None, "the service is missing");
        holds.set_served();
        listen(0, 2_000);
        assert_eq!(left(2_000), Some(1_500), "from the first sight");
        holds.record(xid, at(2_400));
        listen(2_000, 3_000);
        assert_eq!(left(3_000), Some(900), "from the last hold");
        assert_eq!(left(9_000), Some(1_500), "the sweep runs first after a pause");
        listen(9_000, 10_400);
        assert_eq!((left(10_400), left(10_500)), (Some(100), Some(0)));
        holds.stop_listening();
        listen(10_600, 10_600);
        assert_eq!(left(10_600), Some(1_500), "in a new term");
        holds.record_pause(Holders::Unrestricted, Duration::from_secs(5), at(10_600));
        listen(10_600, 16_000);
        holds.record_pause(Holders::Unrestricted, Duration::from_secs(1), at(16_000));
        assert_eq!(left(16_000), Some(1_100), "from the end of the longest pause");
        listen(16_000, 18_000);
        holds.record(xid, at(18_000));
        assert_eq!(left(18_000), Some(1_500), "after all pauses");
        holds.record_pause(Holders::Clients(None), Duration::from_secs(20), at(18_000));
        assert_eq!(left(18_000), Some(1_500), "they may not use the resource");
        for seconds in [9, 2, 9] {
            holds.record_pause(Holders::Unrestricted, Duration::from_secs(seconds), at(18_000));
            assert_eq!(left(18_000), Some(10_500), "a late or repeated pause changes nothing");
        }
        listen(18_000, 30_000);
        for (delay, expected) in [(600, 0), (601, 1_500)] {
            holds.record_read_delay(Duration::from_millis(delay), at(30_000));
            assert_eq!(left(30_000), Some(expected), "a hold may wait to be read");
        }
        listen(200_000, 200_000);
        assert!(holds.0.lock().prepared.is_empty());
    }
}
