//! The parser of addresses. The log stores addresses as text, so each must keep the meaning that releases gave it.

use proptest::{prelude::*, sample::select, test_runner::RngSeed};
use verdict_protocol::{Endpoint, ResourceKind};

/// Valid addresses and near misses are both frequent.
fn address() -> impl Strategy<Value = String> {
    let names = ["stream", "xa", "database", "web", "signal", "timer", "endpoint", "http", "https", "ftp", "Web", ""];
    let pieces = [":", "://", "+json://", "/", ",", " ", "a", "é", "host:1", "xa", "http://"];
    let rest = prop::collection::vec(select(pieces.to_vec()), 0..4);
    (select(names.to_vec()), rest).prop_map(|(name, rest)| format!("{name}{}", rest.concat()))
}

/// The rules of release 0.1.2.
fn released_name(address: &str) -> &str {
    match address {
        "stream" | "xa" | "database" | "web" | "signal" | "timer" => address,
        _ if address.starts_with("xa:") => "xa",
        _ if address.starts_with("database:") && address.contains('/') => "database",
        _ => "endpoint",
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(4_000)
    })]

    #[test]
    fn an_address_keeps_its_released_meaning(address in address()) {
        let (kind, name) = (ResourceKind::parse(&address), released_name(&address));
        prop_assert_eq!(kind.name(), name);
        prop_assert_eq!(kind.confirmed_identity(), address.strip_prefix("database:").filter(|it| it.contains('/')));
        prop_assert_eq!(kind.xa_clients().is_some(), name == "xa");
        let is_built_in = ["web", "signal", "timer"].contains(&name);
        prop_assert_eq!(kind.is_built_in(), is_built_in);
    }

    #[test]
    fn a_resource_is_reached_in_exactly_one_way(address in address()) {
        let kind = ResourceKind::parse(&address);
        let ways = [kind.has_endpoint(), kind.uses_streams(), kind.is_database(), kind.calls_web_service(), kind.only_waits()];
        prop_assert_eq!(ways.into_iter().filter(|way| *way).count(), 1);
    }

    #[test]
    fn only_a_name_is_read_as_a_name(address in address()) {
        let name = ResourceKind::parse(&address).name();
        prop_assert_eq!(ResourceKind::from_name(name).map(ResourceKind::name), Some(name));
        prop_assert_eq!(ResourceKind::from_name(&address).is_some(), address == name);
    }

    #[test]
    fn splitting_an_endpoint_loses_nothing(address in address()) {
        let endpoint = Endpoint::parse(&address);
        let joined = match endpoint {
            Endpoint::Grpc { tls, rest } => format!("{}://{rest}", if tls { "https" } else { "http" }),
            Endpoint::Json { scheme, rest } => format!("{scheme}+json://{rest}"),
            Endpoint::Bare(text) => text.to_owned(),
        };
        prop_assert_eq!(&joined, &address);
        if endpoint.authority().is_some() {
            prop_assert_eq!(ResourceKind::parse(&address), ResourceKind::Endpoint);
            prop_assert_eq!(endpoint.uses_tls(), address.starts_with("https"));
        }
    }
}

#[test]
fn an_xa_address_lists_its_clients() {
    let clients = |address| ResourceKind::parse(address).xa_clients().map(Vec::from_iter);
    assert_eq!(clients("xa: shop,,billing "), Some(vec!["shop", "billing"]));
    assert_eq!([clients("xa"), clients("xa:"), clients("xab")], [Some(vec![]), Some(vec![]), None]);
}

#[test]
fn only_a_json_endpoint_has_a_path() {
    let authority = |address| Endpoint::parse(address).authority();
    assert_eq!(["http://a:1/", "https+json://a:1/b/c"].map(authority), [Some("a:1"); 2]);
    assert_eq!(authority("http://a:1/b"), Some("a:1/b"));
    assert_eq!(["a:1", "ftp://a:1", "ftp+json://a:1"].map(authority), [None; 3]);
}
