//! The plan of a short run: a few transactions on a few machines, and up to three faults at events of the protocol.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use rand::{RngExt as _, rngs::StdRng};

use super::{Fault, Kind, MessageFaults, Moment, Outage, Plan, Timeouts, Timing, Trigger};
use crate::randomness::{pick, stream};

/// By then the cluster has usually formed.
const FIRST_FAULT: Duration = Duration::from_millis(400);
/// So much time is left for the last fault.
const LAST_FAULT: Duration = Duration::from_millis(400);

/// Keeps the features that a long run of the same seed has, except those that need many seconds or transactions.
pub(super) fn shorten(long: Plan) -> Plan {
    let random = &mut stream(long.seed, "short run");
    let length = Duration::from_millis(random.random_range(1_200..2_000));
    let nodes = *pick(random, &[3, 3, 3, 5]);
    let clients = random.random_range(1..=2);
    let strikes = FIRST_FAULT..length - LAST_FAULT;
    let max_delay = long.message_faults.max_delay.min(Duration::from_millis(400));
    Plan {
        kind: Kind::Short,
        nodes,
        skewed_node: long.skewed_node.min(nodes),
        participants: long.participants.min(3),
        clients,
        workers: random.random_range(2..=4) / clients,
        max_pause: Duration::from_millis(*pick(random, &[300, 600, 900])),
        length,
        faults: if long.is_fault_free() { BTreeMap::new() } else { draw_faults(random, strikes.clone()) },
        outage: Outage::draw(random, nodes, strikes, &[0]).filter(|_| !long.is_fault_free() && !long.is_strict),
        message_faults: MessageFaults { max_delay, ..long.message_faults },
        timeouts: Timeouts::draw(random, long.is_fault_free(), &[600, 600, 600, 1_000, 2_500]),
        snapshot_every: *pick(random, &[8, 20, 5_000, 5_000]),
        segment_bytes: *pick(random, &[8 << 10, 32 << 10]),
        waiting_sagas: 0,
        bad_sagas: 0,
        loses_cluster: false,
        ..long
    }
}

/// The later faults often strike while the cluster recovers from the one before.
fn draw_faults(random: &mut StdRng, within: Range<Duration>) -> BTreeMap<Fault, Timing> {
    let takes_long = |fault: &Fault| matches!(fault, Fault::ChangeMembers | Fault::HalfConnect | Fault::HangDisk);
    let kinds: Vec<Fault> = Fault::ALL.into_iter().filter(|fault| !takes_long(fault)).collect();
    let mut faults = BTreeMap::new();
    let mut previous: Option<Trigger> = None;
    for _ in 0..random.random_range(1..=3) {
        let trigger = match previous.filter(|_| random.random_bool(0.5)) {
            Some(previous) => Trigger { moment: *pick(random, &Moment::OF_RECOVERY), ..previous },
            None => Trigger { after: random.random_range(within.clone()), moment: *pick(random, &Moment::OF_COMMITS) },
        };
        faults.insert(*pick(random, &kinds), Timing::Once(trigger));
        previous = Some(trigger);
    }
    faults
}
