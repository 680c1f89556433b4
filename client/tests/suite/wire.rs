//! Conversions between domain types and messages, and errors for invalid messages.

use bytes::Bytes;
use verdict_client::{
    Branch, BranchId, ClusterId, LogTime, Outcome, Reason, ReasonCode, Settled, Settlement, Stamp, State,
    TransactionStatus, Vote, Voted, Xid,
    wire::{self, FromWire, ToWire, WireError},
};
use verdict_proto::v1;

fn round_trip<T>(value: T)
where
    T: ToWire + FromWire<T::Wire> + Clone + PartialEq + std::fmt::Debug,
{
    assert_eq!(T::from_wire(value.clone().to_wire()), Ok(value));
}

#[test]
fn messages_are_read_as_they_were_written() {
    let xid = Xid::new(LogTime::from_millis(1_700_000_000_000), 5, 77);
    let branch = BranchId { xid, number: 3 };
    let stamp = Stamp { cluster: ClusterId([9; 16]), incarnation: 2, term: 4, horizon: LogTime::from_millis(8) };
    let (resource, payload) = (verdict_client::ResourceName::try_from("seats").unwrap(), Bytes::from_static(b"7"));
    let reason = Reason::refused("sold out", "SOLD_OUT", true);
    round_trip(branch);
    assert_eq!(Stamp::from_wire(Some(stamp.to_wire())), Ok(stamp));
    round_trip(Voted::PREPARED);
    round_trip(Voted::refused(reason.clone()));
    round_trip(Settled { settlement: Settlement::HeuristicMixed, reason: Some(reason.clone()) });
    for vote in [None, Some(Voted::READ_ONLY), Some(Voted::refused(reason))] {
        round_trip(Branch { number: 1, resource: resource.clone(), payload: payload.clone(), vote });
    }
    for code in [
        ReasonCode::Deadline,
        ReasonCode::Timeout,
        ReasonCode::Rollback,
        ReasonCode::Refused,
        ReasonCode::Skewed,
        ReasonCode::Limit,
        ReasonCode::Presumed,
    ] {
        round_trip(Reason::new(code, "a sentence"));
    }
}

#[test]
fn enums_keep_their_values_and_unknown_values_are_errors() {
    for vote in [Vote::Prepared, Vote::ReadOnly, Vote::Refused] {
        assert_eq!(Vote::from_wire(i32::from(vote.to_wire())), Ok(vote));
    }
    for outcome in [Outcome::Committed, Outcome::Aborted] {
        assert_eq!(Outcome::from_wire(i32::from(outcome.to_wire())), Ok(outcome));
    }
    for state in
        [State::Active, State::Voting, State::Delegated, State::Decided, State::Ended, State::Expired, State::Unknown]
    {
        assert_eq!(State::from_wire(i32::from(state.to_wire())), Ok(state));
    }
    assert_eq!(Vote::from_wire(0), Err(WireError::Missing { field: "vote" }));
    assert_eq!(Option::<Vote>::from_wire(0), Ok(None));
    assert_eq!(Vote::from_wire(9), Err(WireError::Invalid { field: "vote", value: 9 }));
    assert_eq!(Option::<Outcome>::from_wire(3), Err(WireError::Invalid { field: "outcome", value: 3 }));
}

#[test]
fn an_outcome_with_an_unknown_reason_code_is_still_read() {
    let xid = Xid::new(LogTime::from_millis(1), 0, 1);
    let reason = v1::Reason { code: "NEWS".to_owned(), text: "a new reason".to_owned(), ..v1::Reason::default() };
    let wire = v1::TransactionStatus {
        xid: xid.to_wire(),
        state: v1::State::Ended.into(),
        outcome: v1::Outcome::Aborted.into(),
        reason: Some(reason),
        ..v1::TransactionStatus::default()
    };
    let decision = TransactionStatus::from_wire(wire).unwrap().decision.unwrap();
    assert_eq!(decision.outcome, Outcome::Aborted);
    assert_eq!(decision.reason.unwrap().text, "NEWS: a new reason");
}

#[test]
fn errors_name_the_missing_field() {
    assert_eq!(Stamp::from_wire(None), Err(WireError::Missing { field: "stamp" }));
    let short = v1::Stamp { cluster: Bytes::from_static(b"short"), ..v1::Stamp::default() };
    assert_eq!(Stamp::from_wire(Some(short)), Err(WireError::Cluster(5)));
    assert_eq!(Settled::from_wire(v1::SettleResponse::default()), Err(WireError::Missing { field: "settlement" }));
}

/// Clients in other languages parse `google.rpc.Status` with an `Any`, so its bytes must be exactly these.
#[test]
fn error_details_have_the_standard_grpc_encoding() {
    let detail = v1::ErrorDetail { code: v1::error_detail::Code::NotLeader.into(), leader: 2, ..Default::default() };
    let status = wire::status(tonic::Code::Unavailable, "no leader", &detail);
    let url = b"type.googleapis.com/verdict.v1.ErrorDetail";
    let any = [&[0x0a, 42][..], url, &[0x12, 4, 0x08, 1, 0x10, 2]].concat();
    let expected = [&[0x08, 14, 0x12, 9][..], b"no leader", &[0x1a, 50], &any].concat();
    assert_eq!(status.details(), expected);
    assert_eq!(wire::detail(&status), Some(detail));
    assert_eq!(wire::detail(&tonic::Status::unavailable("from the transport")), None);
}

#[tokio::test]
async fn a_step_whose_input_has_nan_is_refused() {
    let verdict = verdict_client::Verdict::new(verdict_client::Options::new(["127.0.0.1:1"])).unwrap();
    let error = verdict.saga("").step(verdict_client::SagaStep::new("wallet", &[("amount", f64::NAN)])).unwrap_err();
    assert!(error.to_string().contains("NaN is not a finite number"), "{error}");
}
