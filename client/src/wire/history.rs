//! Conversions for the transaction history. Both directions are needed, because nodes also store ended transactions as
//! Protobuf messages.

use verdict_proto::v1;
use verdict_types::{
    AuditRecord, EndedTransaction, Key, LogTime, OperatorNote, Outcome, ResourceName, SessionName, Xid,
};

use super::{FromWire, ToWire, WireError, reason};
use crate::{HistoryPage, HistoryQuery};

impl ToWire for EndedTransaction {
    type Wire = v1::EndedTransaction;

    fn to_wire(self) -> v1::EndedTransaction {
        v1::EndedTransaction {
            xid: self.xid.to_wire(),
            outcome: self.outcome.to_wire().into(),
            reason: self.reason.map(ToWire::to_wire),
            began_ms: self.began_at.map_or(0, LogTime::as_millis),
            decided_ms: self.decided_at.as_millis(),
            ended_ms: self.ended_at.as_millis(),
            resources: self.resources.iter().cloned().map(String::from).collect(),
            session: self.session.map(String::from).unwrap_or_default(),
            key: self.key.map(String::from).unwrap_or_default(),
            saga: self.is_saga,
        }
    }
}

impl FromWire<v1::EndedTransaction> for EndedTransaction {
    fn from_wire(wire: v1::EndedTransaction) -> Result<Self, WireError> {
        Ok(Self {
            xid: Xid::from_wire(wire.xid)?,
            outcome: Outcome::from_wire(wire.outcome)?,
            reason: reason(wire.reason)?,
            began_at: time(wire.began_ms),
            decided_at: LogTime::from_millis(wire.decided_ms),
            ended_at: LogTime::from_millis(wire.ended_ms),
            resources: wire.resources.into_iter().map(ResourceName::try_from).collect::<Result<_, _>>()?,
            session: text(wire.session).map(SessionName::try_from).transpose()?,
            key: text(wire.key).map(Key::try_from).transpose()?,
            is_saga: wire.saga,
        })
    }
}

impl ToWire for HistoryQuery {
    type Wire = v1::ListHistoryRequest;

    fn to_wire(self) -> v1::ListHistoryRequest {
        let (before_ms, before_xid) = self.before.map(|(at, xid)| (at.as_millis(), xid.to_wire())).unwrap_or_default();
        v1::ListHistoryRequest {
            limit: self.limit,
            before_ms,
            before_xid,
            resource: self.resource.map(String::from).unwrap_or_default(),
            session: self.session.map(String::from).unwrap_or_default(),
            outcome: self.outcome.map_or(v1::Outcome::Unspecified, ToWire::to_wire).into(),
            since_ms: self.since.map_or(0, LogTime::as_millis),
            until_ms: self.until.map_or(0, LogTime::as_millis),
            text: self.text.unwrap_or_default(),
            sagas: self.sagas,
        }
    }
}

impl FromWire<v1::ListHistoryRequest> for HistoryQuery {
    fn from_wire(wire: v1::ListHistoryRequest) -> Result<Self, WireError> {
        let before = if wire.before_xid.is_empty() {
            None
        } else {
            Some((LogTime::from_millis(wire.before_ms), Xid::from_wire(wire.before_xid)?))
        };
        Ok(Self {
            limit: wire.limit,
            before,
            resource: text(wire.resource).map(ResourceName::try_from).transpose()?,
            session: text(wire.session).map(SessionName::try_from).transpose()?,
            outcome: Option::<Outcome>::from_wire(wire.outcome)?,
            since: time(wire.since_ms),
            until: time(wire.until_ms),
            text: text(wire.text),
            sagas: wire.sagas,
            skips_reason_texts: false,
        })
    }
}

impl ToWire for HistoryPage {
    type Wire = v1::ListHistoryResponse;

    fn to_wire(self) -> v1::ListHistoryResponse {
        let gap = |(first, last): (LogTime, LogTime)| v1::HistoryGap {
            first_ms: first.as_millis(),
            last_ms: last.as_millis(),
        };
        v1::ListHistoryResponse {
            transactions: self.transactions.into_iter().map(ToWire::to_wire).collect(),
            more: self.more,
            gaps: self.gaps.into_iter().map(gap).collect(),
            node: self.node,
        }
    }
}

impl FromWire<v1::ListHistoryResponse> for HistoryPage {
    fn from_wire(wire: v1::ListHistoryResponse) -> Result<Self, WireError> {
        let gap = |gap: v1::HistoryGap| (LogTime::from_millis(gap.first_ms), LogTime::from_millis(gap.last_ms));
        Ok(Self {
            transactions: wire.transactions.into_iter().map(EndedTransaction::from_wire).collect::<Result<_, _>>()?,
            more: wire.more,
            gaps: wire.gaps.into_iter().map(gap).collect(),
            node: wire.node,
        })
    }
}

impl ToWire for AuditRecord {
    type Wire = v1::AuditRecord;

    fn to_wire(self) -> v1::AuditRecord {
        let OperatorNote { who, why } = self.note;
        let note = Some(v1::OperatorNote { who, why, at_ms: self.at.as_millis() });
        v1::AuditRecord { index: self.index, note, action: self.action, changes_settings: None }
    }
}

impl FromWire<v1::AuditRecord> for AuditRecord {
    fn from_wire(wire: v1::AuditRecord) -> Result<Self, WireError> {
        let v1::OperatorNote { who, why, at_ms } = wire.note.unwrap_or_default();
        let at = LogTime::from_millis(at_ms);
        let note = OperatorNote { who, why };
        Ok(Self { index: wire.index, at, note, action: wire.action })
    }
}

/// An empty string or a time of 0 means that the field is not set.
fn text(wire: String) -> Option<String> {
    Some(wire).filter(|text| !text.is_empty())
}

fn time(wire: u64) -> Option<LogTime> {
    (wire != 0).then_some(LogTime::from_millis(wire))
}
