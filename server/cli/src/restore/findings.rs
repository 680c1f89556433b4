//! What `verdict restore finish` leaves to a person, in groups that one decision can cover.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    time::Duration,
};

use serde::{Serialize, Serializer};
use verdict_admin::restore::describe_unread;
use verdict_client::{LogTime, Xid, wire::millis};
use verdict_support::{
    escape::one_line,
    format::{format_count, format_duration},
};

use crate::backup::format_time;

pub(super) const GROUP_PREFIX: &str = "group-";
/// Of each group, in text.
const SHOWN_XIDS: usize = 20;

#[derive(Debug, Default, Serialize)]
pub(super) struct Findings {
    pub(super) settled: u64,
    #[serde(serialize_with = "with_keys_as_text")]
    pub(super) undecided: BTreeMap<Xid, Undecided>,
    /// The same transactions as in `undecided`.
    groups: Vec<Group>,
    /// Transactions that the backup lacks, and whose recorded steps have all taken effect.
    pub(super) patterns: Vec<Group>,
    pub(super) unread: BTreeMap<String, String>,
    #[serde(serialize_with = "as_time")]
    backup_end: Option<LogTime>,
}

/// Why a person has to look.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(transparent)]
pub(super) struct Problem {
    pub(super) text: String,
    /// The list of branches is lost, and the branches show no outcome.
    #[serde(skip)]
    pub(super) has_no_trace: bool,
}

#[derive(Debug, Serialize)]
pub(super) struct Undecided {
    key: String,
    pattern: String,
    pub(super) problem: Problem,
    /// Negative if it began before the backup's end.
    began_after_backup_ms: Option<i64>,
}

#[derive(Debug, Serialize)]
pub(super) struct Group {
    /// It is made of the xids, so a decision never covers a transaction that has turned up since the list was printed.
    name: String,
    pattern: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<Problem>,
    pub(super) count: u64,
    #[serde(serialize_with = "as_texts")]
    xids: Vec<Xid>,
}

impl Group {
    pub(super) fn new(pattern: String, count: u64, xids: Vec<Xid>) -> Self {
        let mut hasher = DefaultHasher::new();
        (&pattern, &xids).hash(&mut hasher);
        let name = format!("{GROUP_PREFIX}{:010x}", hasher.finish() >> 24);
        Self { name, pattern, problem: None, count, xids }
    }
}

impl Findings {
    pub(super) fn new(backup_end: Option<LogTime>) -> Self {
        Self { backup_end, ..Self::default() }
    }

    pub(super) fn add(&mut self, xid: Xid, key: String, pattern: String, problem: Problem) {
        let began_after_backup_ms = self.began_after_backup_ms(xid);
        self.undecided.insert(xid, Undecided { key, pattern, problem, began_after_backup_ms });
    }

    pub(super) fn form_groups(&mut self) {
        let mut alike = BTreeMap::<_, Vec<_>>::new();
        for (xid, it) in &self.undecided {
            alike.entry((it.began_after_backup_ms > Some(0), &it.pattern, &it.problem)).or_default().push(*xid);
        }
        let groups = alike.into_iter().map(|((_, pattern, problem), mut xids)| {
            xids.sort_by_key(Xid::begun_at);
            Group { problem: Some(problem.clone()), ..Group::new(pattern.clone(), xids.len() as u64, xids) }
        });
        self.groups = groups.collect();
    }

    pub(super) fn lists(&self, xid: Xid) -> bool {
        self.undecided.contains_key(&xid) || self.patterns.iter().any(|it| it.xids.contains(&xid))
    }

    pub(super) fn members(&self, name: &str) -> Result<&[Xid], String> {
        match self.groups.iter().chain(&self.patterns).find(|it| it.name == name) {
            Some(group) => Ok(&group.xids),
            // The command is repeated. Otherwise --accept-loss might settle the members in another way.
            None if self.undecided.is_empty() => Ok(&[]),
            None => Err(format!(
                "{name} is not listed: it is decided, or its members have changed. Repeat the command without it"
            )),
        }
    }

    /// The transactions that no cluster can have decided, if all nodes were lost this long after the backup's end.
    pub(super) fn begun_after(&self, time: Duration) -> Result<Vec<Xid>, String> {
        let lost_at =
            self.backup_end.ok_or("the backup's end is unknown: name groups in --aborted")?.plus(millis(time));
        let mut later = Vec::new();
        for group in self.groups.iter().chain(&self.patterns) {
            let xids = group.xids.iter().copied().filter(|xid| xid.begun_at() > lost_at);
            if group.problem.as_ref().is_some_and(|problem| problem.has_no_trace) {
                later.extend(xids);
            } else if let Some(xid) = xids.max_by_key(Xid::begun_at) {
                return Err(format!(
                    "{xid} began {} and has left {}, so the cluster still ran then, or a client's clock was ahead: give \
                     --abort-begun-after a later time",
                    self.describe_start(xid),
                    group.pattern
                ));
            }
        }
        Ok(later)
    }

    fn began_after_backup_ms(&self, xid: Xid) -> Option<i64> {
        xid.begun_at().as_millis().checked_signed_diff(self.backup_end?.as_millis())
    }

    fn describe_start(&self, xid: Xid) -> String {
        let Some(ms) = self.began_after_backup_ms(xid) else { return format!("at {}", format_time(xid.begun_at())) };
        let side = if ms > 0 { "after" } else { "before" };
        format!("{} {side} the backup's end", format_duration(Duration::from_millis(ms.unsigned_abs())))
    }

    fn describe_members(&self, xids: &[Xid]) -> String {
        let mut text = String::new();
        for xid in xids.iter().take(SHOWN_XIDS) {
            let key = self.undecided.get(xid).filter(|it| !it.key.is_empty());
            let key = key.map(|it| format!("  key {}", one_line(&it.key))).unwrap_or_default();
            text += &format!("  {xid}  began {}{key}\n", self.describe_start(*xid));
        }
        if let Some(last) = xids.last().filter(|_| xids.len() > SHOWN_XIDS) {
            text += &format!("  and more, of which the last began {}: see -o json\n", self.describe_start(*last));
        }
        text + "\n"
    }

    pub(super) fn text(&self) -> String {
        let transactions = |count| format_count(count, "transaction", "transactions");
        let end = self.backup_end.map(|end| format!("the backup ends at {}\n", format_time(end))).unwrap_or_default();
        let mut text = format!("settled {}\n{end}\n", transactions(self.settled));
        for Group { name, pattern, problem, count, xids } in &self.groups {
            let pattern = if pattern.is_empty() { "no branch that was found" } else { pattern };
            let problem = problem.as_ref().map_or("", |problem| &problem.text);
            text += &format!("{name}: {} with {pattern}\n  {problem}\n", transactions(*count));
            text += &self.describe_members(xids);
        }
        if !self.groups.is_empty() {
            text += "Name each group, or single xids, in --committed, --aborted or, for sagas, --continued.\n\n";
        }
        if self.undecided.values().any(|it| it.problem.has_no_trace && it.began_after_backup_ms > Some(0)) {
            text += "What began after the last node was lost cannot have committed. To roll all of that back, add \
                     --abort-begun-after with the time from the backup's end to the loss, plus a margin for the clients' \
                     clocks.\n\n";
        }
        for Group { name, pattern, count, xids, .. } in &self.patterns {
            text += &format!("{name}: {} without a known outcome left {pattern}\n", transactions(*count));
            text += &self.describe_members(xids);
        }
        if !self.patterns.is_empty() {
            text += "Their plans are lost. If a pattern lacks no step, add --complete PATTERN. Otherwise undo a group or an xid \
                     with --aborted, or finish it by hand and name it in --committed. Steps at web services are neither shown \
                     nor undone. A step that is shown at several resources needs `verdict tx thaw --branch`.\n\n";
        }
        if !self.unread.is_empty() {
            text += &describe_unread(&self.unread);
            text += "Repair each, or look at it yourself and add --write-off RESOURCE.\n\n";
        }
        text
    }
}

fn with_keys_as_text<S: Serializer>(map: &BTreeMap<Xid, Undecided>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(map.iter().map(|(xid, it)| (xid.to_string(), it)))
}

fn as_texts<S: Serializer>(xids: &[Xid], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(xids.iter().map(Xid::to_string))
}

fn as_time<S: Serializer>(time: &Option<LogTime>, serializer: S) -> Result<S::Ok, S::Error> {
    time.map(format_time).serialize(serializer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_that_ran_after_the_stated_loss_refutes_it() {
        let xid = |seconds: u64| Xid::new(LogTime::from_millis(seconds * 1_000), 0, 1);
        let mut findings = Findings::new(Some(xid(100).begun_at()));
        for seconds in [99, 104, 130] {
            findings.add(
                xid(seconds),
                String::new(),
                "1=bank:prepared".to_owned(),
                Problem { text: "no trace".to_owned(), has_no_trace: true },
            );
        }
        findings.patterns.push(Group::new("1=wallet:done".to_owned(), 1, vec![xid(106)]));
        findings.form_groups();
        assert!(findings.begun_after(Duration::from_secs(2)).is_err_and(|it| it.contains("6.0 s after")));
        assert_eq!(findings.begun_after(Duration::from_secs(10)), Ok(vec![xid(130)]));
    }
}
