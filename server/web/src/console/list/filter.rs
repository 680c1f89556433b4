//! The filters of the list: in its address, as a form, and as queries to the cluster.

use axum::http::Uri;
use maud::{Html, html};
use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use verdict_admin::views::{
    history::parse_cursor,
    states::{FAILING, STAGES},
};
use verdict_client::{HistoryQuery, ListQuery, LogTime, Outcome, SessionName, wire::millis};
use verdict_engine::settings::parse_duration;

use super::open::{PAGE, Wanted};
use crate::{
    common::{
        problem::Problem,
        requests::{parse_resource, parse_xid},
    },
    console::layout::{now_ms, timestamp},
};

const OPEN: &str = "open";
const IN_DOUBT: &str = "in doubt";
const STUCK: &str = "stuck";
const HEURISTIC: &str = "heuristic outcome";
const ENDED: &str = "ended";
const ENDED_STATES: [&str; 3] = [ENDED, "COMMITTED", "ABORTED"];
const TIME_HINT: &str = "how long ago, such as 15m or 2d, or a time in UTC, such as 2027-01-31 14:00";
/// The end of the year 9999.
const LAST_MS: u64 = 253_402_300_799_999;

fn open_states() -> impl Iterator<Item = &'static str> {
    [OPEN].into_iter().chain(STAGES.map(|(_, name)| name)).chain([FAILING, IN_DOUBT, STUCK, HEURISTIC])
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(in crate::console) struct Filter {
    #[serde(alias = "key")]
    text: String,
    state: String,
    resource: String,
    waits_for: String,
    session: String,
    since: String,
    until: String,
    sagas: bool,
    limit: u32,
    /// The last open transaction of the previous page.
    after: String,
    /// The last ended transaction of the previous page.
    before: String,
    // The parameters of the JSON API work too. `complete` puts them into the fields of the form.
    in_doubt: bool,
    stuck: bool,
    heuristic: bool,
    outcome: String,
    older_than: String,
    since_ms: Option<u64>,
    until_ms: Option<u64>,
}

/// A part is missing if the filters exclude it.
pub(super) struct Search {
    pub(super) open: Option<Wanted>,
    pub(super) ended: Option<HistoryQuery>,
}

impl Filter {
    /// Adds what the path implies. Also returns the query for the same list at `/transactions`, ready for a cursor.
    pub(super) fn complete(mut self, uri: &Uri) -> (Self, String) {
        self.sagas |= uri.path() == "/sagas";
        let implied = [
            (!self.state.is_empty(), self.state.as_str()),
            (!self.outcome.is_empty(), self.outcome.as_str()),
            (uri.path() == "/history", ENDED),
            (self.heuristic, HEURISTIC),
            (self.stuck, STUCK),
            (self.in_doubt, IN_DOUBT),
            (!self.older_than.is_empty() || !self.waits_for.is_empty(), OPEN),
        ];
        let state = implied.into_iter().find(|(applies, _)| *applies).map_or("", |(_, state)| state);
        self.state = state.to_owned();
        if self.until.is_empty() {
            self.until.clone_from(&self.older_than);
        }
        for (field, at_ms) in [(&mut self.since, self.since_ms), (&mut self.until, self.until_ms)] {
            if let Some(at_ms) = at_ms {
                *field = timestamp(at_ms.min(LAST_MS));
            }
        }
        let is_kept =
            |part: &&str| !matches!(part.split('=').next(), Some("" | "after" | "before" | "state" | "sagas"));
        let kept: String =
            uri.query().unwrap_or_default().split('&').filter(is_kept).flat_map(|it| [it, "&"]).collect();
        let query = format!("{kept}state={}&sagas={}&", self.state.replace(' ', "+"), self.sagas);
        (self, query)
    }

    /// Whether transactions in the chosen state may be hidden.
    pub(super) fn narrows_state(&self) -> bool {
        let fields = [&self.text, &self.resource, &self.waits_for, &self.since, &self.until];
        self.sagas || fields.iter().any(|field| given(field).is_some())
    }

    pub(super) fn search(&self) -> Result<Search, Problem> {
        let state = self.state.as_str();
        let is_open = open_states().any(|it| it == state);
        let is_ended = ENDED_STATES.contains(&state);
        if !(is_open || is_ended || state.is_empty()) {
            return Err(Problem::invalid(format!("state: there is no state {state:?}")));
        }
        let session = given(&self.session).map(SessionName::try_from).transpose();
        let ended = HistoryQuery {
            limit: if self.limit == 0 { PAGE } else { self.limit.min(1_000) },
            before: given(&self.before).as_deref().map(parse_cursor).transpose().map_err(Problem::invalid)?,
            resource: given(&self.resource).map(parse_resource).transpose()?,
            session: session.map_err(|error| Problem::invalid(error.to_string()))?,
            outcome: [Outcome::Committed, Outcome::Aborted].into_iter().find(|it| it.name() == state),
            since: parse_time("since", &self.since)?,
            until: parse_time("until", &self.until)?,
            text: given(&self.text),
            sagas: self.sagas,
            skips_reason_texts: false,
        };
        if ended.since.zip(ended.until).is_some_and(|(since, until)| since > until) {
            return Err(Problem::invalid("since: it is later than until, so nothing can match"));
        }
        if is_open && ended.session.is_some() {
            return Err(Problem::invalid("session: only ended transactions can be searched by it"));
        }
        let list = ListQuery {
            limit: ended.limit,
            after: given(&self.after).as_deref().map(parse_xid).transpose()?,
            sagas: self.sagas,
            in_doubt: self.in_doubt || state == IN_DOUBT,
            stuck: self.stuck || state == STUCK,
            heuristic: self.heuristic || state == HEURISTIC,
            waits_for: given(&self.waits_for).map(parse_resource).transpose()?,
            ..ListQuery::default()
        };
        let open = Wanted {
            list,
            text: self.text.trim().to_lowercase(),
            resource: ended.resource.clone(),
            stage: STAGES.into_iter().find(|(_, name)| *name == state).map(|(stage, _)| stage),
            failing: state == FAILING,
            since: ended.since,
            until: ended.until,
        };
        let has_open = !is_ended && ended.before.is_none() && ended.session.is_none();
        let has_ended = !is_open && !open.needs_status();
        Ok(Search { open: has_open.then_some(open), ended: has_ended.then_some(ended) })
    }

    pub(super) fn form(&self) -> Html {
        let choice = |name: &str| html! { option selected[name == self.state] { (name) } };
        html! {
            form.filters.stacked method="get" action="/transactions" {
                label { "Key, id or reason" input type="search" name="text" value=(self.text) size="14"; }
                label {
                    "State"
                    select name="state" {
                        option value="" { "any" }
                        optgroup label="Open" { @for name in open_states() { (choice(name)) } }
                        optgroup label="Ended" { @for name in ENDED_STATES { (choice(name)) } }
                    }
                }
                label { "Resource" input name="resource" value=(self.resource) size="7"; }
                @if !self.waits_for.is_empty() { label { "Waits for" input name="waits_for" value=(self.waits_for) size="7"; } }
                label { "Session" input name="session" value=(self.session) size="6"; }
                label { "Since" input name="since" value=(self.since) size="13" placeholder="15m, 2h, 7d" title=(TIME_HINT); }
                label { "Until (UTC)" input name="until" value=(self.until) size="13" placeholder="2027-01-31 14:00" title=(TIME_HINT); }
                label.check { input type="checkbox" name="sagas" value="true" checked[self.sagas]; " Sagas only" }
                button { "Search" }
            }
        }
    }
}

fn given(text: &str) -> Option<String> {
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

fn parse_time(name: &str, text: &str) -> Result<Option<LogTime>, Problem> {
    let Some(text) = given(text) else { return Ok(None) };
    if let Ok(ago) = parse_duration(&text.replace(' ', "")) {
        // On the wire, 0 stands for no limit.
        return Ok(Some(LogTime::from_millis(now_ms().saturating_sub(millis(ago)).max(1))));
    }
    let parse = |rest: &str| OffsetDateTime::parse(&format!("{}{rest}", text.replace(' ', "T")), &Rfc3339).ok();
    let at = ["", "Z", ":00Z", "T00:00:00Z"].into_iter().find_map(parse);
    let at = at.ok_or_else(|| Problem::invalid(format!("{name}: write {TIME_HINT}")))?;
    Ok(Some(LogTime::from_millis(u64::try_from(at.unix_timestamp_nanos() / 1_000_000).unwrap_or(0).max(1))))
}
