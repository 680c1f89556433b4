//! Tenants do not see each other, and have quotas.

use std::collections::BTreeMap;

use verdict_protocol::{
    Caller, Command, Limit, Outcome, Refusal, Role, SessionName, Settings, Tenant, TenantName, Token, Xid,
};

use crate::support::*;

fn tenant(name: &str) -> TenantName {
    name.try_into().unwrap()
}

/// A cluster with the tenants shop, which has quotas, and bank.
fn cluster(quotas: &[(Limit, u64)]) -> Log {
    let mut log = Log::with(RULES);
    let shop = Tenant { quotas: quotas.iter().copied().collect(), ..Tenant::default() };
    let tenants = BTreeMap::from([(tenant("shop"), shop), (tenant("bank"), Tenant::default())]);
    let settings = Settings { tenants, ..Settings::clone(log.ledger.settings()) };
    let based_on = log.ledger.settings_version();
    log.apply_ok(Command::ChangeSettings { based_on, settings, note: operator_note(), summary: "tenants".to_owned() });
    log
}

fn begin(xid: Xid, of: &str) -> Command {
    let key = Some(key(&xid.to_string()).of_tenant(&tenant(of)));
    Command::Begin { xid, timeout_ms: 5_000, key, session: None, tenant: Some(tenant(of)) }
}

fn prepare_as(of: &str, xid: Xid, votes: &[(u32, verdict_protocol::Vote)]) -> Command {
    let Command::Prepare { xid, branches, vote_timeout_ms, .. } = prepare(xid, with_votes(votes)) else {
        unreachable!("it is a Prepare")
    };
    Command::Prepare { xid, branches, vote_timeout_ms, delegate: None, session: None, tenant: Some(tenant(of)) }
}

fn is_over_quota(answer: Result<(), Refusal>, of: &str) -> bool {
    matches!(answer, Err(Refusal::Limit { what, .. }) if what.contains(of))
}

#[test]
fn the_transaction_of_another_tenant_looks_unknown_while_it_is_open_and_after_its_end() {
    let mut log = cluster(&[]);
    log.apply_ok(begin(xid(1), "shop"));
    let foreign = |log: &mut Log| {
        assert_eq!(log.apply(begin(xid(1), "bank")), Err(Refusal::UnknownTransaction));
        let commit = prepare_as("bank", xid(1), &[(1, PREPARED)]);
        assert_eq!(log.apply(commit), Err(Refusal::UnknownTransaction));
    };
    foreign(&mut log);
    assert_eq!(log.outcome(xid(1)), None);
    log.apply_ok(prepare_as("shop", xid(1), &[(1, PREPARED)]));
    log.apply_ok(settle(xid(1), 1));
    assert_eq!((log.outcome(xid(1)), log.ledger.open_count()), (Some(Outcome::Committed), 0));
    foreign(&mut log);
    assert_eq!(log.ledger.tenant(xid(1)), Some(&tenant("shop")));
    log.ledger = restore(log.sections());
    foreign(&mut log);
}

#[test]
fn a_tenant_at_its_quota_of_transactions_still_votes_and_settles_and_leaves_room_for_others() {
    let mut log = cluster(&[(Limit::Open, 2)]);
    log.apply_ok(begin(xid(1), "shop"));
    log.apply_ok(begin(xid(2), "shop"));
    assert!(is_over_quota(log.apply(begin(xid(3), "shop")), "transactions of tenant shop"));
    log.apply_ok(begin(xid(2), "shop"));
    log.apply_ok(begin(xid(4), "bank"));
    log.ledger = restore(log.sections());
    assert!(is_over_quota(log.apply(begin(xid(3), "shop")), "transactions of tenant shop"));
    // A commit of a new transaction is refused, and its branches find an outcome.
    let commit = prepare_as("shop", xid(5), &[(1, PREPARED)]);
    assert!(is_over_quota(log.apply(commit), "transactions of tenant shop"));
    assert_eq!(log.outcome(xid(5)), Some(Outcome::Aborted));

    log.apply_ok(prepare_as("shop", xid(1), &[(1, PREPARED)]));
    assert!(log.apply(begin(xid(3), "shop")).is_err(), "the branch is not settled");
    log.apply_ok(settle(xid(1), 1));
    log.apply_ok(begin(xid(3), "shop"));
}

#[test]
fn a_tenant_has_a_quota_of_unsettled_branches_at_each_resource() {
    let mut log = cluster(&[(Limit::BranchesPerResource, 2)]);
    let enlist_as = |of: &str, n, numbers: &[u32]| {
        let branches = numbers.iter().map(|number| new_branch(*number)).collect();
        Command::Enlist { xid: xid(n), branches, timeout_ms: 5_000, tenant: Some(tenant(of)) }
    };
    log.apply_ok(enlist_as("shop", 1, &[1]));
    log.apply_ok(enlist_as("shop", 2, &[1]));
    assert!(is_over_quota(log.apply(enlist_as("shop", 3, &[1])), "resource of tenant shop"));
    log.apply_ok(enlist_as("shop", 2, &[1]));
    log.apply_ok(enlist_as("bank", 4, &[1, 2, 3]));
    log.apply_ok(abort(xid(1)));
    log.apply_ok(settle(xid(1), 1));
    log.apply_ok(enlist_as("shop", 3, &[1]));
}

#[test]
fn tenants_have_keys_and_sessions_of_their_own_with_quotas() {
    let mut log = cluster(&[(Limit::Keys, 2), (Limit::Sessions, 1)]);
    let begin_with = |n, of: &str| {
        let key = Some(key("order 7").of_tenant(&tenant(of)));
        Command::Begin { xid: xid(n), timeout_ms: 5_000, key, session: None, tenant: Some(tenant(of)) }
    };
    log.apply_ok(begin_with(1, "shop"));
    log.apply_ok(begin_with(2, "bank"));
    assert_eq!(log.apply(begin_with(3, "shop")), Err(Refusal::KeyTaken { holder: xid(1) }));

    log.apply_ok(begin(xid(4), "shop"));
    assert!(is_over_quota(log.apply(begin(xid(5), "shop")), "keys of tenant shop"));
    // A committed transaction keeps its key until nobody retries any more; an aborted one frees it.
    log.apply_ok(prepare_as("shop", xid(1), &[]));
    log.ledger = restore(log.sections());
    assert!(is_over_quota(log.apply(begin(xid(5), "shop")), "keys of tenant shop"));
    log.apply_ok(abort(xid(4)));
    log.apply_ok(begin(xid(5), "shop"));
    log.apply_ok(abort(xid(5)));
    log.advance_to(RULES.key_retention_ms * 2);
    let late = |n| begin(xid_created_at(RULES.key_retention_ms * 2, n), "shop");
    log.apply_ok(late(6));
    log.apply_ok(late(7));
    assert!(is_over_quota(log.apply(late(8)), "keys of tenant shop"));

    let open = |name: &str, of: &str| Command::OpenSession {
        name: SessionName::try_from(name.to_owned()).unwrap().of_tenant(&tenant(of)),
        instance: verdict_protocol::Instance([1; 16]),
    };
    log.apply_ok(open("till", "shop"));
    log.apply_ok(open("till", "bank"));
    log.apply_ok(open("till", "shop"));
    assert!(is_over_quota(log.apply(open("counter", "shop")), "sessions of tenant shop"));
}

#[test]
fn a_token_is_valid_for_its_name_until_it_is_revoked() {
    let (anna, text) = Token::issue(Role::Reader, "anna", [7; 32]);
    let (_, other) = Token::issue(Role::Admin, "anna", [8; 32]);
    let mut settings = Settings { tokens: BTreeMap::from([("anna".to_owned(), anna)]), ..Settings::default() };
    assert_eq!(settings.owner_of_token(&text), Some(Caller { role: Role::Reader, name: "anna".to_owned() }));
    for wrong in [other.as_str(), &text.replace("anna", "adam"), &text[..text.len() - 1], "vdt_anna_", "vdt_", "é", ""]
    {
        assert_eq!(settings.owner_of_token(wrong), None, "{wrong}");
    }
    settings.tokens.clear();
    assert_eq!(settings.owner_of_token(&text), None);
}
