use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use verdict_participant::xa::sessions::Wait;
use verdict_protocol::LogTime;

use super::*;

fn xid(number: u64) -> Xid {
    Xid::new(LogTime::from_millis(1_000 + number), 0, 1)
}

fn name(resource: &str) -> ResourceName {
    resource.try_into().expect("the name is valid")
}

fn session(id: u64, holder: Option<u64>, queued_behind: Option<u64>) -> Session {
    let text = |id: u64| id.to_string();
    let wait =
        Wait { holders: Vec::from_iter(holder.map(text)), queued_behind: queued_behind.map(text), ..Wait::default() };
    Session {
        id,
        transaction: text(id),
        xid: Some(xid(id)),
        timeout: Default::default(),
        wait: holder.or(queued_behind).map(|_| wait),
    }
}

fn reasons(bank: &[Session], shop: &[Session]) -> Vec<(Xid, String)> {
    let all = &edges(&name("bank"), bank) | &edges(&name("shop"), shop);
    find(all.iter(), &BTreeSet::new(), |_| true).iter().map(|it| (it.victim, it.describe())).collect()
}

/// Another way than the detector's: a party that waits for no waiting party can go on.
fn stuck(edges: &[Edge], ended: &BTreeSet<Xid>) -> BTreeSet<Party> {
    let mut waiting: BTreeSet<Party> = edges.iter().map(|edge| edge.waiter.clone()).collect();
    waiting.retain(|party| !ended.iter().any(|xid| *party == Party::Named(*xid)));
    for _ in 0..waiting.len() {
        let blocked = edges.iter().filter(|edge| waiting.contains(&edge.waiter) && waiting.contains(&edge.holder));
        waiting = blocked.map(|edge| edge.waiter.clone()).collect();
    }
    waiting
}

#[test]
fn in_any_graph_each_victim_is_the_youngest_of_an_unbroken_cycle_and_no_cycle_stays() {
    let mut victims = 0;
    for seed in 0..2_000 {
        let random = &mut StdRng::seed_from_u64(seed);
        let party = |number: u64| match number {
            0 | 1 => Party::Unnamed { resource: name("bank"), session: number, transaction: String::new() },
            _ => Party::Named(xid(number)),
        };
        let mut all = Vec::new();
        for _ in 0..random.random_range(0..14) {
            let (from, to): (u64, u64) = (random.random_range(0..9), random.random_range(0..9));
            // A cycle of unnamed sessions is within one database.
            if from > 1 || to > from {
                all.push(Edge {
                    waiter: party(from),
                    holder: party(to),
                    resource: name("bank"),
                    statement: String::new(),
                });
            }
        }
        let mut ended = BTreeSet::from([xid(random.random_range(2..20))]);
        assert!(find(all.iter(), &ended, |_| false).is_empty(), "seed {seed}");
        for Deadlock { victim, cycle } in find(all.iter(), &ended, |_| true) {
            let stuck = stuck(&all, &ended);
            assert_eq!(cycle[0].waiter, Party::Named(victim), "seed {seed}");
            for (edge, next) in cycle.iter().zip(cycle.iter().cycle().skip(1)) {
                assert!(edge.holder == next.waiter && stuck.contains(&edge.waiter), "seed {seed}");
                assert!(!matches!(edge.waiter, Party::Named(other) if other > victim), "seed {seed}");
            }
            ended.insert(victim);
            victims += 1;
        }
        assert_eq!(stuck(&all, &ended), BTreeSet::new(), "seed {seed}");
    }
    assert!(victims > 500, "{victims}");
}

#[test]
fn a_younger_transaction_in_the_queue_is_no_victim() {
    let bank = [session(1, None, None), session(9, Some(1), None), session(2, None, Some(9))];
    let shop = [session(2, None, None), session(1, Some(2), None)];
    let text = format!("deadlock: it waited in bank for transaction {}, which waited in shop for it", xid(1));
    assert_eq!(reasons(&bank, &shop), [(xid(2), text)]);
}

#[test]
fn a_cycle_within_one_database_is_left_to_it_unless_it_runs_through_two_branches() {
    assert_eq!(reasons(&[session(1, Some(2), None), session(2, Some(1), None)], &[]), []);
    assert_eq!(reasons(&[session(1, None, Some(2)), session(2, None, Some(1))], &[]), []);
    let own = [session(1, Some(2), None), Session { xid: Some(xid(1)), ..session(2, None, None) }];
    assert_eq!(reasons(&own, &[]), [(xid(1), "deadlock: it waited in bank for its own other branch".to_owned())]);
}
