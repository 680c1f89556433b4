//! What requests of the JSON API contain. The forms of the console send the same.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{
    Deserialize, Deserializer,
    de::{Error as _, IntoDeserializer as _},
};
use verdict_admin::{
    choices::{EndedArg, OutcomeArg},
    views::history::parse_cursor,
};
use verdict_client::{HistoryQuery, ListQuery, LogTime, OperatorNote, Resolution, ResourceName, SessionName, Xid};
use verdict_engine::settings::parse_duration;

use super::problem::Problem;

/// A time such as `30s` or `5m`.
#[derive(Clone, Copy, Debug, Default, JsonSchema)]
pub(crate) struct Span(#[schemars(with = "String")] pub Duration);

impl<'de> Deserialize<'de> for Span {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        parse_duration(&String::deserialize(deserializer)?).map(Self).map_err(D::Error::custom)
    }
}

/// A form sends an empty text for a choice that nobody made.
fn choice<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?.filter(|text| !text.is_empty());
    text.map(|text| T::deserialize(text.into_deserializer())).transpose()
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Nothing {}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
// Clients that were generated from a release have a class of this name.
#[schemars(rename = "Nothing")]
pub(crate) struct Retry {
    /// Also a parked step whose idempotency key has expired. It may take effect twice.
    pub(crate) force: bool,
}

/// Selects open transactions.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct List {
    /// The page size: 100 by default, at most 1000.
    limit: u32,
    /// The last xid of the previous page.
    after: Option<String>,
    /// Only transactions with a branch in doubt.
    in_doubt: bool,
    /// Only transactions that are at least this old, such as `30s`.
    older_than: Span,
    /// Only transactions with a branch at this resource that has not voted, or not acknowledged the outcome.
    waits_for: Option<String>,
    /// Only sagas.
    sagas: bool,
    /// Only transactions that wait for a participant more than a minute after the decision.
    stuck: bool,
    /// Only settled transactions that are kept because a branch ended against the decision.
    heuristic: bool,
}

impl List {
    pub(crate) fn query(self) -> Result<ListQuery, Problem> {
        let Self { limit, after, in_doubt, older_than, waits_for, sagas, stuck, heuristic } = self;
        Ok(ListQuery {
            limit,
            in_doubt,
            older_than: older_than.0,
            after: after.as_deref().filter(|xid| !xid.is_empty()).map(parse_xid).transpose()?,
            sagas,
            stuck,
            waits_for: waits_for.filter(|name| !name.is_empty()).map(parse_resource).transpose()?,
            heuristic,
        })
    }
}

pub(crate) fn parse_resource(name: String) -> Result<ResourceName, Problem> {
    ResourceName::try_from(name).map_err(|error| Problem::invalid(error.to_string()))
}

/// A branch: what one resource has to do.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct NewBranch {
    /// Chosen by the caller, so that the request can be repeated. Default in a new transaction: the place in the list, from 1.
    #[serde(default)]
    pub number: Option<u32>,
    pub(crate) resource: String,
    /// What the participant needs to do the work, as text.
    #[serde(default)]
    pub(crate) payload: String,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Begin {
    /// The transaction is aborted if nobody asks to commit it within this time, such as `30s`.
    pub timeout: Span,
    pub branches: Vec<NewBranch>,
    /// Commit at once.
    pub(crate) commit: bool,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Commit {
    /// Branches in addition to those that were added before.
    pub branches: Vec<NewBranch>,
    /// How long the participants may take to vote, such as `5s`.
    pub(crate) vote_timeout: Span,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Rollback {
    /// Kept with the outcome.
    pub reason: String,
}

/// What an operator decides: the outcome of a transaction, or how one of its branches ended.
#[derive(Clone, Copy, Debug, Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct Preview {
    pub(crate) outcome: Option<OutcomeArg>,
    /// The number of a branch. Needs `ended`.
    pub(crate) branch: Option<u32>,
    pub(crate) ended: Option<EndedArg>,
}

impl Preview {
    pub(crate) fn resolution(self) -> Result<Resolution, Problem> {
        match (self.outcome, self.branch, self.ended) {
            (Some(outcome), None, None) => Ok(Resolution::Decide(outcome.into())),
            (None, Some(number), Some(ended)) => Ok(Resolution::Settle { number, settlement: ended.into() }),
            _ => Err(Problem::invalid("name an outcome, or a branch and how it ended")),
        }
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct Resolve {
    #[serde(flatten)]
    pub(crate) what: Preview,
    /// The `state` of the preview that this decision is based on. If the transaction has moved on, nothing happens.
    #[serde(default)]
    pub(crate) state: Option<String>,
    /// Needed if the decision can break atomicity.
    #[serde(default)]
    pub(crate) force: bool,
    #[serde(flatten)]
    pub(crate) note: Note,
}

/// Who acts, and why. It is kept with the transaction.
#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct Note {
    reason: String,
    /// The owner of the token replaces this name.
    #[serde(default)]
    by: String,
}

impl Note {
    pub(crate) fn new(reason: String) -> Self {
        Self { reason, by: String::new() }
    }
}

impl From<Note> for OperatorNote {
    fn from(Note { reason, by }: Note) -> Self {
        let who = if by.trim().is_empty() { "somebody at the HTTP port".to_owned() } else { by };
        Self { who, why: reason }
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct Forget {
    #[serde(default)]
    pub(crate) force: bool,
    #[serde(flatten)]
    pub(crate) note: Note,
}

/// Selects ended transactions.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct History {
    /// The page size: 100 by default, at most 1000.
    limit: u32,
    /// `ended_ms` and `xid` of the last transaction of the previous page, with a slash between them.
    before: Option<String>,
    pub(crate) resource: Option<String>,
    pub(crate) session: Option<String>,
    #[serde(deserialize_with = "choice")]
    pub(crate) outcome: Option<OutcomeArg>,
    /// Only transactions that ended at this time or later.
    since_ms: Option<u64>,
    /// Only transactions that ended before this time.
    until_ms: Option<u64>,
    /// Only transactions whose id, idempotency key or reason contains this text, in any case.
    pub(crate) text: Option<String>,
    /// Only sagas.
    pub sagas: bool,
}

impl History {
    pub(crate) fn query(self) -> Result<HistoryQuery, Problem> {
        let given = |text: Option<String>| text.filter(|text| !text.is_empty());
        let before = given(self.before).map(|text| parse_cursor(&text));
        let session = given(self.session).map(SessionName::try_from).transpose();
        Ok(HistoryQuery {
            limit: self.limit,
            before: before.transpose().map_err(Problem::invalid)?,
            resource: given(self.resource).map(parse_resource).transpose()?,
            session: session.map_err(|error| Problem::invalid(error.to_string()))?,
            outcome: self.outcome.map(Into::into),
            since: self.since_ms.map(LogTime::from_millis),
            until: self.until_ms.map(LogTime::from_millis),
            text: given(self.text),
            sagas: self.sagas,
            skips_reason_texts: false,
        })
    }
}

/// Selects a page of the audit.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Audit {
    /// The page size: 100 by default, at most 1000.
    pub limit: u32,
    /// The last index of the previous page.
    pub(crate) before: Option<u64>,
}

/// Selects transitions.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Watch {
    /// Start after this index of the log. Default: new transitions only.
    pub(crate) after: Option<u64>,
    pub(crate) xid: Option<String>,
    pub(crate) resource: Option<String>,
    pub(crate) outcome: Option<OutcomeArg>,
}

/// Selects the transactions that wait for a participant.
#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct Backlog {
    pub(crate) resource: String,
}

/// What an operator records about all branches that wait for a lost participant.
#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct SettleAll {
    pub(crate) resource: String,
    /// The `last` of the backlog that this decision is based on. Transactions that were decided later are left alone.
    pub(crate) last: u64,
    pub(crate) ended: EndedArg,
    /// Needed unless they ended as decided.
    #[serde(default)]
    pub(crate) force: bool,
    #[serde(flatten)]
    pub(crate) note: Note,
}

/// Asks about a branch that has been prepared for a while without an outcome.
#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct Inquire {
    /// Its number.
    pub(crate) branch: u32,
    /// How long it has been prepared, such as `30s`. An unknown transaction is presumed aborted after `timeouts.grace`.
    #[serde(default)]
    pub(crate) held: Span,
}

pub(crate) fn parse_xid(text: &str) -> Result<Xid, Problem> {
    Xid::parse(text).map_err(|error| Problem::invalid(error.to_string()))
}
