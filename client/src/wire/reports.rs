//! Conversions of what a node reports about transactions and the cluster.

use std::time::Duration;

use verdict_proto::v1;
use verdict_types::{Caller, ClusterId, LogTime, OperatorNote, Outcome, ResourceName, State, StepKind, Xid};

use super::{FromWire, WireError, reason};
use crate::{
    BranchStatus, ClusterLimits, ClusterStatus, Decision, LimitStatus, NodeStatus, TransactionPage, TransactionStatus,
};

impl FromWire<v1::BranchStatus> for BranchStatus {
    fn from_wire(wire: v1::BranchStatus) -> Result<Self, WireError> {
        Ok(Self {
            number: wire.number,
            resource: ResourceName::try_from(wire.resource)?,
            vote: Option::from_wire(wire.vote)?,
            reason: reason(wire.reason)?,
            settlement: Option::from_wire(wire.settlement)?,
            last_error: wire.last_error,
            error_kind: super::error_kind(wire.error_kind),
            failed_attempts: wire.failed_attempts,
            next_attempt: Duration::from_millis(wire.next_attempt_ms),
            kind: StepKind::from_wire(wire.kind)?,
            called: wire.called,
            by_hand: wire.by_hand,
        })
    }
}

impl FromWire<v1::TransactionStatus> for TransactionStatus {
    fn from_wire(wire: v1::TransactionStatus) -> Result<Self, WireError> {
        let xid = Xid::from_wire(wire.xid)?;
        let branches = wire.branches.into_iter().map(BranchStatus::from_wire).collect::<Result<_, _>>()?;
        let outcome: Option<Outcome> = Option::from_wire(wire.outcome)?;
        let reason = reason(wire.reason)?;
        Ok(Self {
            xid,
            state: State::from_wire(wire.state)?,
            decision: outcome.map(|outcome| Decision { xid, outcome, reason, log_index: wire.log_index }),
            branches,
            age: Duration::from_millis(wire.age_ms),
            notes: wire
                .words
                .into_iter()
                .map(|word| (LogTime::from_millis(word.at_ms), OperatorNote { who: word.who, why: word.why }))
                .collect(),
            is_saga: wire.saga,
            is_frozen: wire.frozen,
            results: wire.results.into_iter().map(|result| (result.number, result.value.into())).collect(),
        })
    }
}

impl FromWire<v1::ListResponse> for TransactionPage {
    fn from_wire(wire: v1::ListResponse) -> Result<Self, WireError> {
        let transactions = wire.transactions.into_iter().map(TransactionStatus::from_wire).collect::<Result<_, _>>()?;
        Ok(Self { transactions, more: wire.more })
    }
}

fn node(v1::NodeStatus { node, address, voter, matched_index }: v1::NodeStatus) -> NodeStatus {
    NodeStatus { node, address, voter, matched_index }
}

impl FromWire<v1::ClusterStatusResponse> for ClusterStatus {
    fn from_wire(wire: v1::ClusterStatusResponse) -> Result<Self, WireError> {
        Ok(Self {
            node: wire.node,
            leader: Some(wire.leader).filter(|leader| *leader != 0),
            term: wire.term,
            // A node sends none until it has learnt that the cluster is initialized.
            cluster: if wire.cluster.is_empty() { None } else { Some(ClusterId::from_wire(wire.cluster)?) },
            incarnation: wire.incarnation,
            nodes: wire.nodes.into_iter().map(node).collect(),
            last_index: wire.last_index,
            applied_index: wire.applied_index,
            log_time: LogTime::from_millis(wire.log_time_ms),
            open_transactions: wire.open_transactions,
            in_doubt: wire.in_doubt,
            ended_transactions: wire.ended_transactions,
            heuristic: wire.heuristic,
            caller: Some(wire.caller).filter(|caller| !caller.is_empty()).map(Caller::try_from).transpose()?,
            not_serving: Some(wire.not_serving).filter(|reason| !reason.is_empty()),
        })
    }
}

impl FromWire<v1::ClusterLimits> for ClusterLimits {
    fn from_wire(wire: v1::ClusterLimits) -> Result<Self, WireError> {
        let limit = |v1::Limit { name, value, used }| LimitStatus { name, value, used };
        Ok(Self { limits: wire.limits.into_iter().map(limit).collect() })
    }
}
