//! Sealed keys and outcomes. A ledger of version 5, which has all of them in memory, gives the right answers.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use proptest::prelude::*;
use verdict_protocol::{
    Backup, CACHED_BLOCKS, ClusterVersion, Command, DecodedSnapshot, Digester, Entry, Key, Ledger, Limit, Outcome,
    Prefetch, RestorePlan, Rules, Secret, Source, Tenant, TenantName, Unloading, VersionedEntry, Xid, add_tables,
    apply_versioned, finish_reads, has_expired_tables, is_table, open_backup, write_backup,
};

use crate::{releases, support::*};

#[derive(Debug)]
struct File {
    bytes: Mutex<Bytes>,
    is_reported: AtomicBool,
}

impl Source for File {
    fn size(&self) -> u64 {
        self.bytes.lock().unwrap().size()
    }

    fn read(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        self.bytes.lock().unwrap().read(offset, length)
    }

    fn report_damage(&self) {
        self.is_reported.store(true, Ordering::Relaxed);
    }
}

fn files(ledger: &Ledger) -> BTreeMap<String, Arc<File>> {
    let tables = sections(ledger).into_iter().filter(|(name, _)| is_table(name));
    tables.map(|(name, bytes)| (name, Arc::new(File { bytes: bytes.into(), is_reported: false.into() }))).collect()
}

fn opened(ledger: &Ledger) -> Unloading {
    let (files, mut unloading) = (files(ledger), Unloading::of(ledger));
    unloading.open(|name| Some(Arc::clone(&files[name]) as _)).unwrap();
    unloading
}

fn start(ledger: &Ledger, files: &BTreeMap<String, Arc<File>>) -> io::Result<Ledger> {
    let others = sections(ledger).into_iter().filter(|(name, _)| !is_table(name));
    let (mut snapshot, mut started) = (DecodedSnapshot::decode(others.collect()).unwrap(), Ledger::new());
    add_tables(&mut snapshot, &files.iter().map(|(name, it)| (name.clone(), Arc::clone(it) as _)).collect::<Vec<_>>())?;
    started.restore(snapshot);
    Ok(started)
}

fn upgrade(ledger: &mut Ledger, version: ClusterVersion) {
    let commands = vec![Command::SetVersion { note: operator_note(), configured: None }];
    apply_versioned(ledger, ledger.index() + 1, &stored(version, Entry { at: ledger.at(), commands }));
}

fn shop() -> TenantName {
    "shop".to_owned().try_into().unwrap()
}

fn log_of(version: ClusterVersion) -> Log {
    let mut settings = settings(Rules { max_keys: 1 << 20, ..RULES });
    settings.tenants.insert(shop(), Tenant { quotas: [(Limit::Keys, 3)].into(), ..Tenant::default() });
    let mut log = Log::with_settings(settings);
    upgrade(&mut log.ledger, version);
    log.index += 1;
    log
}

fn order(xid: Xid, key: Key) -> Vec<Command> {
    let (session, tenant) = (None, key.tenant().map(|_| shop()));
    let branches = with_votes(&[(0, PREPARED)]);
    vec![
        Command::Begin { xid, timeout_ms: 1_000, key: Some(key), session: None, tenant: tenant.clone() },
        Command::Prepare { xid, branches, vote_timeout_ms: 1_000, delegate: None, session, tenant },
        settle(xid, 0),
    ]
}

fn read_ahead(ledger: &Ledger, commands: &[Command]) -> Prefetch {
    let mut prefetch = Prefetch::default();
    loop {
        commands.iter().for_each(|command| prefetch.add_command(ledger, command));
        if prefetch.is_complete() {
            return prefetch;
        }
        prefetch = prefetch.read().unwrap();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn answers_do_not_depend_on_where_a_bucket_lies(steps in prop::collection::vec((0..12_u8, 0..20_u64), 150)) {
        let (mut plain, mut sealed) = (log_of(ClusterVersion::V5), log_of(ClusterVersion::V6));
        let (mut in_memory, mut unloading, mut xids, mut now) = (sealed.clone(), None, vec![xid(0)], 0);
        for (number, (step, n)) in (1..).zip(steps) {
            let (old, new) = (xids[xids.len().saturating_sub(1 + usize::try_from(n).unwrap())], xid_created_at(now + n * 40, number));
            let key = if n < 7 { key(&n.to_string()).of_tenant(&shop()) } else { key(&(n - 7).to_string()) };
            let mut commands = Vec::new();
            match step {
                0 => now += n * n * 200,
                1 => now += 1_000,
                2 => sealed.ledger = start(&sealed.ledger, &files(&sealed.ledger)).unwrap(),
                // It is finished some entries later.
                3 | 4 => match unloading.take() {
                    None => unloading = Some(opened(&sealed.ledger)),
                    Some(mut earlier) => earlier.finish(&mut sealed.ledger),
                },
                5 => commands = vec![settle(old, 0), abort(old), vote(old, 0, REFUSED)],
                6 => commands = order(old, key.clone()),
                7 => commands = order(new, key.clone())[..2].to_vec(),
                8 => commands = vec![abort(new.postdated(u64::MAX))],
                _ => commands = order(new, key.clone()),
            }
            xids.extend((step > 6).then(|| if step == 8 { new.postdated(u64::MAX) } else { new }));
            (plain.now, sealed.now, in_memory.now) = (at(now), at(now), at(now));
            let (_blocks, before) = (read_ahead(&sealed.ledger, &commands), Unloading::of(&sealed.ledger).names());
            let will_drop = has_expired_tables(&sealed.ledger, at(now));
            in_memory.apply_all(commands.clone());
            assert_eq!(sealed.apply_all(commands.clone()), plain.apply_all(commands));
            assert_eq!(finish_reads(&mut sealed.ledger, CACHED_BLOCKS).unwrap(), 0, "all was read ahead");
            assert_eq!(will_drop, !before.is_subset(&Unloading::of(&sealed.ledger).names()));
            let view = |it: &Ledger| format!("{:?}", (it.status(old), it.tenant(old), it.key_holder(&key), it.key_count(), it.outcome_count()));
            assert_eq!(view(&sealed.ledger.clone()), view(&plain.ledger));
        }
        let digest = |log: &Log| Digester::default().digest(log.ledger.snapshot());
        assert_eq!(digest(&sealed), digest(&in_memory));
    }
}

#[test]
fn full_buckets_become_small_tables_that_outlast_a_restore() {
    const ORDERS: u64 = 2 * 32_768;
    let (mut log, key) = (log_of(ClusterVersion::V6), |n| key(&format!("{n:0100}")));
    (0..ORDERS).for_each(|n| drop(log.apply_all(order(xid(n), key(n)))));
    let files = files(&log.ledger);
    assert_eq!(files.len(), 4);
    assert!(files.values().map(|file| file.size()).sum::<u64>() < 90 * ORDERS);
    let file = Backup::new(start(&log.ledger, &files).unwrap(), [].into(), [].into()).encode();
    let plan = RestorePlan::new(START_MS * 1_000, Secret([1; 32]), operator_note());
    let restored = open_backup(&(Arc::new(Bytes::from(file)) as _)).unwrap().ledger.into_restored(&plan).unwrap();
    let mut ledger = restore(sections(&restored));
    assert!((ORDERS..2 * ORDERS).all(|n| ledger.key_holder(&key(n)).is_none()));
    assert!(finish_reads(&mut ledger, CACHED_BLOCKS).unwrap() <= 1, "new keys need no disk");
    for n in 0..ORDERS {
        assert_eq!(ledger.key_holder(&key(n)), Some((xid(n), ledger.outcome(xid(n)))));
    }
}

#[test]
fn no_flipped_bit_gives_a_wrong_answer_or_a_backup() {
    let mut log = log_of(ClusterVersion::V6);
    log.advance_to(39_000);
    let xid = xid_created_at(39_000, 1);
    log.apply_all(order(xid, key("a")));
    log.advance_to(41_000);
    let files = files(&log.ledger);
    assert_eq!(files.len(), 2);
    for file in files.values() {
        let whole = file.bytes.lock().unwrap().clone();
        for bit in 0..whole.len() * 8 {
            let (running, mut damaged) = (start(&log.ledger, &files).unwrap(), whole.to_vec());
            damaged[bit / 8] ^= 1 << (bit % 8);
            *file.bytes.lock().unwrap() = damaged.into();
            for mut ledger in start(&log.ledger, &files).into_iter().chain([running]) {
                let found = (ledger.key_holder(&key("a")).map(|it| it.0), ledger.outcome(xid).map(|it| it.value()));
                assert!(
                    finish_reads(&mut ledger, CACHED_BLOCKS).is_err() || found == (Some(xid), Some(Outcome::Committed))
                );
                assert!(write_backup(Backup::new(ledger, [].into(), [].into())).any(|piece| piece.is_err()));
            }
            assert!(file.is_reported.swap(false, Ordering::Relaxed));
            *file.bytes.lock().unwrap() = whole.clone();
        }
    }
}

#[test]
fn the_keys_and_outcomes_of_all_releases_move_into_tables() {
    let mut blocks_read = BTreeMap::new();
    for log in releases::logs(|format| format < 6) {
        let (mut old, mut named) = (Ledger::new(), Vec::new());
        for (index, recorded) in (1..).zip(&log) {
            let stored = VersionedEntry::decode(&recorded.entry).unwrap();
            named.extend(apply_versioned(&mut old, index, &stored).ended.into_iter().map(|it| (it.xid, it.key)));
            if index % 10 > 0 {
                continue;
            }
            let (mut plain, mut new) = (old.clone(), old.clone());
            upgrade(&mut plain, ClusterVersion::V5);
            upgrade(&mut new, ClusterVersion::V6);
            opened(&new).finish(&mut new);
            for (xid, key) in &named {
                assert_eq!((new.outcome(*xid), new.results(*xid)), (plain.outcome(*xid), plain.results(*xid)));
                assert!(key.iter().all(|key| new.key_holder(key) == plain.key_holder(key)));
            }
            *blocks_read.entry(log[0].entry[0]).or_insert(0) += finish_reads(&mut new, CACHED_BLOCKS).unwrap();
        }
    }
    assert!(blocks_read.len() == 3 && blocks_read.values().all(|blocks| *blocks > 10), "{blocks_read:?}");
}
