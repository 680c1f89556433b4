//! Mutates valid input of the parsers. `VERDICT_TEST_RUNS` multiplies the number of inputs.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use futures_util::FutureExt as _;
use http::StatusCode;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use serde_json::{Value, value::RawValue};
use verdict_client::{BranchId, LogTime, Xid};
use verdict_engine::{
    WebReply, WebStep,
    internal::{self, Answers, Shape, Target, WebClient, WebRequest, WebRules, check_references},
};
use verdict_participant::NotAnswered;
use verdict_protocol::{Backup, DecodedSnapshot, Ledger, OperatorNote, RestorePlan, Secret, StepResult, is_table};

use crate::support::{Cluster, commit, http, name, repetitions};

const WORDS: [&[u8]; 14] = [
    b"\0",
    b"\\",
    b"\"",
    b"'",
    b"%",
    b"%00",
    b"{",
    b"}",
    b"/",
    b"\\ud800",
    b"\xc3\xa9",
    b"99999999999999999999",
    b"-1",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
];

/// `check` returns whether the input was accepted. Those are mutated further.
fn fuzz(samples: &[impl AsRef<[u8]>], inputs: usize, check: impl Fn(&[u8]) -> bool) {
    let mut corpus: Vec<Vec<u8>> = samples.iter().map(|sample| sample.as_ref().to_vec()).collect();
    assert!(corpus.iter().all(|sample| check(sample)), "a sample is refused");
    let (mut random, inputs) = (StdRng::seed_from_u64(1), inputs * repetitions(1));
    for _ in 0..inputs {
        let mut input = corpus.choose(&mut random).unwrap().clone();
        for _ in 0..random.random_range(1..4) {
            let (other, at) = (samples.choose(&mut random).unwrap().as_ref(), random.random_range(0..=input.len()));
            let piece = match random.random_range(0..3) {
                0 => vec![random.random()],
                1 => WORDS.choose(&mut random).unwrap().to_vec(),
                _ => other[random.random_range(0..other.len())..]
                    .iter()
                    .take(random.random_range(0..12))
                    .copied()
                    .collect(),
            };
            input.splice(at..input.len().min(at + [0, 1, 1, 6].choose(&mut random).unwrap()), piece);
        }
        if catch_unwind(AssertUnwindSafe(|| check(&input))).unwrap_or_else(|_| panic!("{}", input.escape_ascii())) {
            corpus.push(input);
        }
    }
    assert!((inputs / 200..inputs).contains(&corpus.len()), "{} of {inputs} were accepted", corpus.len());
}

/// Replies with the body of the request.
struct Echo;

impl WebClient for Echo {
    async fn send(&self, request: WebRequest<'_>) -> Result<internal::WebResponse, NotAnswered> {
        assert_eq!(request.uri.host().unwrap().trim_matches(['[', ']']), request.target.host);
        assert!(!request.uri.to_string().contains("?admin"), "a value has left its place");
        Ok(internal::WebResponse { status: StatusCode::OK, body: Some(request.body), ..Default::default() })
    }

    async fn compute<T>(&self, work: impl FnOnce() -> T + Send) -> Result<T, NotAnswered> {
        Ok(work())
    }
}

const RESULT: &str = r#"{"id": "../@other/?admin=1#", "items": [1.50, {"a": "b"}]}"#;

fn web_step(undo: Option<Target>, payload: &[u8]) -> (WebRules, WebStep) {
    let shape = |target| Shape::new(target, Answers::default());
    let branch = BranchId { xid: Xid::new(LogTime::default(), 0, 1), number: 2 };
    let results = vec![StepResult { number: 1, resource: name("pay"), value: RESULT.into() }];
    let rules = WebRules::new(Target::parse("http://a/").ok().map(shape), undo.map(shape));
    (rules, internal::web_step(branch, Bytes::copy_from_slice(payload), results))
}

#[test]
fn references_give_json_or_a_refusal() {
    let samples = [r#"{"a": [{"$result": "1/items/1/a"}, 1e3], "b": {"$result": "1"}}"#, r#"{"$result": "1/id"}"#];
    fuzz(&samples, 5_000, |payload| {
        let (rules, step) = web_step(None, payload);
        let is_json = |bytes| serde_json::from_slice::<&RawValue>(bytes).is_ok();
        let WebReply::Done(Some(body)) = rules.act(&Echo, &step).now_or_never().unwrap().unwrap() else { return false };
        assert_eq!(check_references(&step.payload, &[1].into()), Ok(()), "a saga that works would be refused");
        assert!(if is_json(payload) { is_json(&body) } else { body == payload });
        if let Ok(body) = serde_json::from_slice::<Value>(&body) {
            assert!(!body.to_string().contains(r#"{"$result":"#), "a reference was left");
        }
        is_json(payload)
    });
}

#[test]
fn placeholders_never_change_the_host() {
    fuzz(&["DELETE https://a.example:81/b/{id}?c={items/0}", "http://[::1]/{$result/1/id}/{$key}"], 5_000, |text| {
        let Ok(target) = Target::parse(&String::from_utf8_lossy(text)) else { return false };
        let (rules, step) = web_step(Some(target), b"");
        rules.undo(&Echo, &step, RESULT.as_bytes()).now_or_never().unwrap().is_ok()
    });
}

#[test]
fn connection_strings_name_hosts_or_are_refused() {
    let samples = [
        "postgres://app:p%40ss@a:1,[::1]:2/db?sslmode=disable&connect_timeout=5&target_session_attrs=read-write",
        "host=a,b port=1,2 user='a\\'b' password=x dbname=db sslmode=disable keepalives_idle=3 options='-c a=b'",
        "mysql://app:p%40ss@localhost:3306/db",
    ];
    fuzz(&samples, 5_000, |text| {
        let text = String::from_utf8_lossy(text);
        let postgres = verdict_connect::postgres::Connector::new(&*text).map(|it| (it.hosts(), it.missing()));
        let mysql = verdict_connect::mysql::Connector::new(&*text).map(|it| (it.hosts(), it.missing()));
        postgres.or(mysql).inspect(|(hosts, missing)| assert!(!hosts.is_empty() || missing.is_some())).is_ok()
    });
}

/// The checksum of the file would hide these mutations from the readers of its sections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sections_of_a_backup_are_refused_or_can_be_restored() {
    let cluster = Cluster::start_single("approval = 'signal'\n").await;
    cluster.create_tenants(["shop"]);
    _ = commit(cluster.client().transaction(), &["seats", "wallet"], "1").await;
    for (last, wait) in [("wallet", "10s"), ("approval", "200ms")] {
        let body = format!(r#"{{"steps": [{{"resource": "seats"}}, {{"resource": "{last}"}}], "wait": "{wait}"}}"#);
        http(&cluster.http[&1], "POST /v1/sagas", &[("Idempotency-Key", last)], &body).ok();
    }
    let whole = Backup::decode(&cluster.client().backup().await.unwrap()).unwrap().ledger;
    drop(cluster);
    let sections: Vec<_> = whole.snapshot().sections().into_iter().map(|(id, body)| (id, body())).collect();
    let note = OperatorNote { who: "ada".to_owned(), why: "a test".to_owned() };
    let plan = RestorePlan::new(whole.at().plus(1_000).as_millis() * 1_000, Secret([1; 32]), note);
    // A new minute seals a table. Its own checksums refuse each mutation, as the protocol's tests of tables show.
    for (place, (_, body)) in sections.iter().enumerate().filter(|(_, (name, _))| !is_table(name)) {
        fuzz(&[body], 2_000, |body| {
            let (mut sections, mut ledger) = (sections.clone(), Ledger::new());
            sections[place].1 = Bytes::copy_from_slice(body);
            let Ok(snapshot) = DecodedSnapshot::decode(sections) else { return false };
            ledger.restore(snapshot);
            let Ok(ledger) = ledger.into_restored(&plan) else { return false };
            let is_formed = ledger.cluster().is_some();
            let file = Backup::new(ledger, [].into(), [].into()).encode();
            assert_eq!(Backup::decode(&file).is_ok(), is_formed);
            true
        });
    }
}
