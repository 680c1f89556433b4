//! Votes from a database server that has been replaced.

use verdict_protocol::{
    ClusterVersion, Command, FORMER_SERVER, KnownServer, Origin, Outcome, Request, ResourceName, ServerRecord,
    Settings, Vote,
};

use crate::support::*;

/// When the log records that the server was replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Replaced {
    BeforeTheCall,
    /// The leader has not applied the record when it proposes the commit.
    BeforeTheEntry,
    AfterTheEntry,
}

fn seats() -> ResourceName {
    new_branch(1).resource
}

fn commit(server: &str) -> Request {
    Request::Commit {
        xid: xid(1),
        branches: with_votes(&[(1, Vote::Prepared)]),
        origins: vec![Origin { number: 1, resource: seats(), server: server.to_owned() }],
        vote_timeout_ms: 2_000,
        delegate: None,
        session: None,
        tenant: None,
    }
}

fn outcome_of(version: ClusterVersion, replaced: Replaced, server: &str, is_enlisted: bool) -> Outcome {
    let resources = [(seats(), "database".to_owned())].into();
    let (mut leader, _) = Leader::elected(Log::of_version(version, Settings { resources, ..settings(RULES) }));
    if is_enlisted {
        leader.log.apply_ok(enlist(xid(1), &[1]));
    }
    let replace_if = |leader: &mut Leader, now| {
        if now == replaced {
            let server = KnownServer { number: 1, former_names: vec!["7/1".to_owned()], ..KnownServer::default() };
            leader.log.apply_ok(Command::RecordServer(Box::new(ServerRecord::new(seats(), server))));
        }
    };
    replace_if(&mut leader, Replaced::BeforeTheCall);
    let proposed = leader.request(1, commit(server));
    replace_if(&mut leader, Replaced::BeforeTheEntry);
    let effects = leader.apply(&proposed);
    replace_if(&mut leader, Replaced::AfterTheEntry);

    let outcome = leader.outcome(xid(1));
    assert!(effects.contains(&reply_decided(1, xid(1), outcome)), "{effects:?}");
    let mut repeat = leader.request(2, commit(server));
    repeat.extend(leader.apply(&repeat));
    assert!(repeat.contains(&reply_decided(2, xid(1), outcome)), "{repeat:?}");
    if outcome.value() == Outcome::Aborted {
        assert_eq!(leader.log.ledger.status(xid(1)).reason.unwrap().source_code, FORMER_SERVER);
    }
    outcome.value()
}

#[test]
fn the_order_of_the_log_decides_whether_a_vote_is_of_a_former_server() {
    for is_enlisted in [false, true] {
        for (version, replaced, server, expected) in [
            (ClusterVersion::V9, Replaced::BeforeTheCall, "7/1", Outcome::Aborted),
            (ClusterVersion::V9, Replaced::BeforeTheEntry, "7/1", Outcome::Aborted),
            (ClusterVersion::V9, Replaced::AfterTheEntry, "7/1", Outcome::Committed),
            (ClusterVersion::V9, Replaced::BeforeTheCall, "7/2", Outcome::Committed),
            (ClusterVersion::V9, Replaced::BeforeTheEntry, "7/2", Outcome::Committed),
            (ClusterVersion::V8, Replaced::BeforeTheCall, "7/1", Outcome::Aborted),
            (ClusterVersion::V8, Replaced::BeforeTheCall, "7/2", Outcome::Committed),
        ] {
            let found = outcome_of(version, replaced, server, is_enlisted);
            assert_eq!(found, expected, "version {version}, {replaced:?}, {server}, enlisted: {is_enlisted}");
        }
    }
}
