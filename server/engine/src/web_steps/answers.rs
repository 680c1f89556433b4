//! What a reply means, by its status and a value in its body or headers.

use http::{HeaderName, StatusCode};
use serde::Deserialize;
use verdict_protocol::shorten;

use super::{WebResponse, references::selector, template::as_text};

/// These statuses may also be the answer to a repeat of a request that has taken effect.
const NEVER_FINAL: [u16; 5] = [401, 407, 408, 425, 429];
const SHOWN_BYTES: usize = 200;
/// These follow a status in an error if listing it would end the repeats.
pub(super) const NOT_IN_REFUSE: &str = ", which is not listed under `refuse`";
pub(super) const NOT_IN_UNDONE: &str = ", which is not listed under `undone`";

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum Meaning {
    Done,
    Refused,
    Pending,
    /// It is unknown what has happened, and a repeat would not help.
    Park,
}

pub(super) struct Reading {
    pub(super) meaning: Meaning,
    /// No rule of the operator has matched.
    pub(super) is_by_default: bool,
    /// What the rules have found, to follow the status in an error.
    pub(super) found: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplyRule {
    status: Vec<u16>,
    /// The path of a value in the body. Its text must be among those in `is`.
    at: Option<String>,
    /// Instead of `at`.
    header: Option<String>,
    #[serde(skip)]
    is_default: bool,
    #[serde(default)]
    is: Vec<String>,
    pub means: Meaning,
}

/// The first rule that matches counts. Without one, 2xx means done, and any other status pending.
#[derive(Debug, Default)]
pub struct Answers(Vec<ReplyRule>);

impl ReplyRule {
    fn check(&self) -> Result<(), String> {
        let places = self.at.iter().chain(&self.header).count();
        if self.status.is_empty() || places != usize::from(!self.is.is_empty()) {
            return Err("give it a status, and either `is` with one of `at` and `header`, or none of these".to_owned());
        }
        if let Some(name) = self.header.as_ref().filter(|name| HeaderName::try_from(*name).is_err()) {
            return Err(format!("{name:?} is not the name of a header"));
        }
        let is_final = matches!(self.means, Meaning::Done | Meaning::Refused);
        self.status.iter().try_for_each(|status| match status {
            ..200 | 600.. => Err(format!("{status} is not the status of a reply")),
            _ if is_final && NEVER_FINAL.contains(status) => Err(format!("{status} is never a final answer")),
            500.. if is_final && places == 0 => Err(format!("{status} may come from a proxy: add `at` and `is`")),
            _ => Ok(()),
        })
    }
}

impl Answers {
    /// # Errors
    /// A hint for people.
    pub fn new(rules: Vec<ReplyRule>) -> Result<Self, String> {
        for (place, rule) in rules.iter().enumerate() {
            let is_taken = |status| rules[..place].iter().any(|it| it.is.is_empty() && it.status.contains(status));
            rule.check().map_err(|problem| format!("rule {}: {problem}", place + 1))?;
            if rule.status.iter().all(is_taken) {
                return Err(format!("rule {} has no effect: move it before the rules without `at`", place + 1));
            }
        }
        Ok(Self(rules))
    }

    /// Appends a rule for statuses 4xx.
    ///
    /// # Errors
    /// A hint for people if a status cannot be final.
    pub fn otherwise(mut self, status: Vec<u16>, means: Meaning) -> Result<Self, String> {
        if let Some(status) = status.iter().find(|it| !(400..500).contains(*it) || NEVER_FINAL.contains(it)) {
            return Err(format!("{status} is not a final answer: list statuses 4xx, except {NEVER_FINAL:?}"));
        }
        self.0.push(ReplyRule { status, at: None, header: None, is_default: true, is: Vec::new(), means });
        Ok(self)
    }

    fn rules_for(&self, status: StatusCode) -> impl Iterator<Item = &ReplyRule> {
        self.0.iter().filter(move |rule| rule.status.contains(&status.as_u16()))
    }

    #[must_use]
    pub fn may_be_final(&self, status: StatusCode) -> bool {
        status.is_success() || self.rules_for(status).any(|rule| rule.means != Meaning::Pending)
    }

    #[must_use]
    pub fn may_be_pending(&self, status: StatusCode) -> bool {
        !status.is_success() || self.rules_for(status).any(|rule| rule.means == Meaning::Pending)
    }

    pub(super) fn has_rule(&self, status: StatusCode) -> bool {
        self.rules_for(status).next().is_some()
    }

    /// Whether the status could be final, and the configuration does not mention it.
    pub(super) fn is_unlisted(&self, status: StatusCode) -> bool {
        status.is_client_error() && !NEVER_FINAL.contains(&status.as_u16()) && !self.has_rule(status)
    }

    pub(super) fn reads_body(&self, status: StatusCode) -> bool {
        self.rules_for(status).any(|rule| rule.at.is_some())
    }

    pub(super) fn read(&self, WebResponse { status, headers, body }: &WebResponse) -> Reading {
        let select = selector(body.as_deref().unwrap_or_default());
        let mut found = None;
        for rule in self.rules_for(*status).filter(|_| self.may_be_final(*status)) {
            let mut text = rule.header.as_ref().and_then(|name| Some(headers.get(name)?.to_str().ok()?.to_owned()));
            if let Some(path) = &rule.at {
                // It may be a refusal that cannot be read.
                let whole = body.as_ref().and(select(""));
                if whole.is_none_or(|whole| !path.is_empty() && !whole.starts_with(['{', '['])) {
                    let found = Some(", and a body that is too long or not JSON".to_owned());
                    return Reading { meaning: Meaning::Pending, is_by_default: true, found };
                }
                let json = select(path);
                let shown = shorten(json.as_deref().unwrap_or("nothing"), SHOWN_BYTES);
                found = Some(format!(", and {shown} at {path:?}"));
                text = json.and_then(|json| as_text(&json).or((json == "null").then_some(json)));
            }
            if rule.is.is_empty() || text.is_some_and(|text| rule.is.iter().any(|it| it == text.trim())) {
                return Reading { meaning: rule.means, is_by_default: rule.is_default, found };
            }
        }
        let meaning = if status.is_success() { Meaning::Done } else { Meaning::Pending };
        Reading { meaning, is_by_default: true, found }
    }
}
