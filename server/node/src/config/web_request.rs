//! The keys of `[web]` that an action and an undo both have.

use std::collections::BTreeMap;

use axum::http::{HeaderName, HeaderValue, Method, header};
use serde::Deserialize;
use verdict_engine::{
    address::is_loopback,
    internal::{Answers, Body, Fields, Meaning, ReplyRule, Shape, Target, Template},
};

use super::web::{Problem, parse_header};

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum BodyKind {
    Payload,
    Result,
    None,
}

pub(super) struct RequestKeys {
    pub(super) is_undo: bool,
    pub(super) url: Option<String>,
    pub(super) body: Option<BodyKind>,
    pub(super) fields: Option<toml::Table>,
    pub(super) headers: BTreeMap<String, String>,
    pub(super) replies: Vec<ReplyRule>,
    /// `refuse` or `undone`.
    pub(super) statuses: Vec<u16>,
}

impl RequestKeys {
    fn problem(&self, suffix: &str, text: impl Into<String>) -> Problem {
        (format!("{}{suffix}", if self.is_undo { "undo" } else { "action" }), text.into())
    }

    pub(super) fn read_optional(&self, insecure: bool, taken: &[HeaderName]) -> Result<Option<Shape>, Problem> {
        if self.url.as_deref() != Some("none") {
            return self.read(insecure, taken).map(Some);
        }
        self.read_answers()?;
        let keys = [
            ("_body", self.body.is_some()),
            ("_fields", self.fields.is_some()),
            ("_headers", !self.headers.is_empty()),
            ("_replies", !self.replies.is_empty()),
        ];
        let set = keys.into_iter().find(|(_, is_set)| *is_set);
        set.map_or(Ok(None), |(suffix, _)| Err(self.problem(suffix, "has no effect: there is no such request")))
    }

    /// `taken` are the headers that all requests have.
    fn read(&self, insecure: bool, taken: &[HeaderName]) -> Result<Shape, Problem> {
        let target = self.read_target(insecure).map_err(|text| self.problem("", text))?;
        let mut shape = Shape::new(target, self.read_answers()?);
        let suffix = if self.fields.is_some() { "_fields" } else { "_body" };
        if let Some(body) = self.read_body(&shape.target.method).map_err(|text| self.problem(suffix, text))? {
            shape.body = body;
        }
        shape.headers = self.read_headers(taken.to_vec()).map_err(|text| self.problem("_headers", text))?;
        Ok(shape)
    }

    fn check_template(&self, template: Template) -> Result<Template, String> {
        if template.uses_own_result() && !self.is_undo {
            return Err("an action has no result yet: write {$payload/id}, {$result/1/id} or {$key}".to_owned());
        }
        if template.has_bare_key() && self.is_undo {
            return Err("an undo has a key of its own: write {$action_key} or {$undo_key}".to_owned());
        }
        Ok(template)
    }

    fn read_target(&self, insecure: bool) -> Result<Target, String> {
        let hint =
            if self.is_undo { "undoes the step, or \"none\" if there is nothing to undo" } else { "does the step" };
        let target =
            Target::parse(self.url.as_deref().ok_or_else(|| format!("is missing: write the URL that {hint}"))?)?;
        if !(target.is_https || insecure || is_loopback(&target.host)) {
            return Err(format!(
                "traffic to {} would not be encrypted: write https://, or set insecure = true",
                target.host
            ));
        }
        Ok(Target { url: self.check_template(target.url)?, ..target })
    }

    fn read_answers(&self) -> Result<Answers, Problem> {
        if self.is_undo && self.replies.iter().any(|rule| rule.means == Meaning::Refused) {
            return Err(self.problem("_replies", "an undo cannot be refused: write \"done\", \"pending\" or \"park\""));
        }
        let answers = Answers::new(self.replies.clone()).map_err(|text| self.problem("_replies", text))?;
        let (key, means) = if self.is_undo { ("undone", Meaning::Done) } else { ("refuse", Meaning::Refused) };
        answers.otherwise(self.statuses.clone(), means).map_err(|text| (key.to_owned(), text))
    }

    fn read_body(&self, method: &Method) -> Result<Option<Body>, String> {
        Ok(Some(match (self.body, &self.fields) {
            (None, None) => return Ok(None),
            (Some(_), Some(_)) => return Err("is the whole body: remove the key that ends in _body".to_owned()),
            (Some(BodyKind::None), None) => Body::None,
            _ if [Method::GET, Method::HEAD].contains(method) => return Err(format!("{method} has no body")),
            (Some(BodyKind::Payload), None) => Body::Payload,
            (Some(BodyKind::Result), None) if self.is_undo => Body::Result,
            (Some(BodyKind::Result), None) => return Err("an action has no result yet".to_owned()),
            (None, Some(table)) => {
                Body::Fields(Fields::parse(&table.clone().into(), &|text| self.check_template(Template::parse(text)?))?)
            }
        }))
    }

    fn read_headers(&self, mut taken: Vec<HeaderName>) -> Result<Vec<(HeaderName, Template)>, String> {
        let read = |(name, text): (&String, &String)| {
            let name = parse_header(name)?;
            let template = self.check_template(Template::parse(text.trim())?)?;
            if name == header::HOST || taken.contains(&name) {
                return Err(format!("{name} is set twice, or cannot differ between requests"));
            }
            HeaderValue::from_str(&template.sample())
                .map_err(|_| format!("{name}: its value must be one line of text"))?;
            taken.push(name.clone());
            Ok((name, template))
        };
        self.headers.iter().map(read).collect()
    }
}
