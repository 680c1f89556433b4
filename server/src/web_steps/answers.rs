//! What a reply means, by its status and a value in its body.

use http::StatusCode;
use serde::Deserialize;
use verdict_protocol::shorten;

use super::{references::selector, template::as_text};

/// These statuses may also be the answer to a repeat of a request that has taken effect.
const NEVER_FINAL: [u16; 5] = [401, 407, 408, 425, 429];
const SHOWN_BYTES: usize = 200;

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum Meaning {
    Done,
    Refused,
    Pending,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplyRule {
    status: Vec<u16>,
    /// The path of a value in the body. Its text must be among those in `is`.
    at: Option<String>,
    #[serde(default)]
    is: Vec<String>,
    pub means: Meaning,
}

/// The first rule that matches counts. Without one, 2xx means done, and any other status pending.
#[derive(Debug, Default)]
pub struct Answers(Vec<ReplyRule>);

impl ReplyRule {
    fn check(&self) -> Result<(), String> {
        if self.status.is_empty() || self.at.is_some() == self.is.is_empty() {
            return Err("give it a status, and either both `at` and `is` or neither".to_owned());
        }
        let is_final = self.means != Meaning::Pending;
        self.status.iter().try_for_each(|status| match status {
            ..200 | 600.. => Err(format!("{status} is not the status of a reply")),
            _ if is_final && NEVER_FINAL.contains(status) => Err(format!("{status} is never a final answer")),
            500.. if is_final && self.at.is_none() => Err(format!("{status} may come from a proxy: add `at` and `is`")),
            _ => Ok(()),
        })
    }
}

impl Answers {
    /// # Errors
    /// A hint for people.
    pub fn new(rules: Vec<ReplyRule>) -> Result<Self, String> {
        for (place, rule) in rules.iter().enumerate() {
            let is_taken = |status| rules[..place].iter().any(|it| it.at.is_none() && it.status.contains(status));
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
        self.0.push(ReplyRule { status, at: None, is: Vec::new(), means });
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

    pub(super) fn reads_body(&self, status: StatusCode) -> bool {
        self.rules_for(status).any(|rule| rule.at.is_some())
    }

    /// Whether the request is done, and not refused. The error describes a reply that is not final.
    pub(super) fn is_done(&self, status: StatusCode, body: Option<&[u8]>) -> Result<bool, String> {
        let (select, mut found) = (selector(body.unwrap_or_default()), String::new());
        let mut meaning = if status.is_success() { Meaning::Done } else { Meaning::Pending };
        for rule in self.rules_for(status) {
            if let Some(path) = &rule.at {
                // It may be a refusal that cannot be read.
                if body.and(select("")).is_none_or(|whole| !path.is_empty() && !whole.starts_with(['{', '['])) {
                    return Err(format!("status {}, and a body that is too long or not JSON", status.as_u16()));
                }
                let json = select(path);
                found = format!(", and {} at {path:?}", shorten(json.as_deref().unwrap_or("nothing"), SHOWN_BYTES));
                if !json.and_then(|json| as_text(&json)).is_some_and(|text| rule.is.iter().any(|it| it == text.trim()))
                {
                    continue;
                }
            }
            meaning = rule.means;
            break;
        }
        match meaning {
            Meaning::Done => Ok(true),
            Meaning::Refused => Ok(false),
            Meaning::Pending => Err(format!("status {}{found}", status.as_u16())),
        }
    }
}
