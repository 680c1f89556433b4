//! Builds a request from a step, as the configuration describes it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use serde_json::json;
use verdict_protocol::{BranchNumber, KeyForm, RequestForm};

use super::{
    Done,
    answers::Answers,
    body::{Body, Encoding, to_form},
    idempotency_key,
    json_index::with_values,
    references::{REFERENCE, selector},
    target::Target,
    template::{Placeholder, Source, Template, Values},
};
use crate::WebStep;

/// An action or an undo.
#[derive(Debug)]
pub struct Shape {
    pub target: Target,
    pub headers: Vec<(HeaderName, Template)>,
    pub body: Body,
    pub encoding: Encoding,
    pub answers: Answers,
}

pub(super) struct Filled {
    pub(super) uri: Uri,
    pub(super) key: String,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

impl Shape {
    /// It sends the payload as it is, unless the method has no body by default.
    #[must_use]
    pub fn new(target: Target, answers: Answers) -> Self {
        let has_body = ![Method::GET, Method::HEAD, Method::DELETE].contains(&target.method);
        let body = if has_body { Body::Payload } else { Body::None };
        Self { target, headers: Vec::new(), body, encoding: Encoding::Json, answers }
    }

    pub(super) fn content_type(&self) -> Option<&'static str> {
        (!matches!(self.body, Body::None)).then(|| self.encoding.content_type())
    }

    pub(super) fn reads_json(&self) -> bool {
        let converts = matches!(self.body, Body::Fields(_)) || self.encoding == Encoding::Form;
        converts || !self.headers.is_empty() || self.target.url.before_placeholders().is_some()
    }

    fn templates(&self) -> impl Iterator<Item = &Template> {
        let fields = if let Body::Fields(fields) = &self.body { fields.templates() } else { Vec::new() };
        self.headers.iter().map(|(_, template)| template).chain([&self.target.url]).chain(fields)
    }

    /// Whether it has a value from the action's reply.
    #[must_use]
    pub fn needs_reply(&self) -> bool {
        matches!(self.body, Body::Result) || self.templates().any(Template::uses_own_result)
    }

    pub(super) fn needed_headers(&self) -> BTreeSet<&str> {
        let placeholders = self.templates().flat_map(Template::placeholders);
        placeholders.filter(|it| it.source == Source::Header).map(|it| it.path.as_str()).collect()
    }

    /// The payload has its references replaced.
    pub(super) fn build(&self, step: &WebStep, form: &RequestForm, undoes: Option<Done>) -> Result<Filled, String> {
        let key = idempotency_key(form.key, step.branch, undoes.is_some());
        let Done { body, headers, .. } = undoes.unwrap_or_default();
        let result = Bytes::from(body.unwrap_or_default());
        let (in_payload, in_result) = (selector(&step.payload), selector(&result));
        let earlier: BTreeMap<_, _> = step.results.iter().map(|it| (it.number, selector(&it.value))).collect();
        self.fill(&step.payload, &result, (form, &key), &|Placeholder { source, path, .. }| match source {
            Source::Payload => in_payload(path),
            Source::OwnResult => in_result(path),
            Source::Step(number) => earlier.get(number)?(path),
            Source::Header => headers.iter().find(|(name, _)| name == path).map(|(_, text)| json!(text).to_string()),
            Source::Key { of_undo } => Some(json!(idempotency_key(form.key, step.branch, *of_undo)).to_string()),
            Source::Xid => Some(format!("\"{}\"", step.branch.xid)),
            Source::Number => Some(step.branch.number.to_string()),
        })
    }

    /// Finds what fails whatever the steps return.
    pub(super) fn check(
        &self,
        payload: &Bytes,
        form: &RequestForm,
        earlier: &BTreeSet<BranchNumber>,
    ) -> Result<(), String> {
        let in_payload = selector(payload);
        let is_in_reference = |path: &str| {
            let path = format!("{path}/");
            let ends = path.match_indices('/').map(|(at, _)| at + 1);
            ends.chain([0]).any(|end| in_payload(&format!("{}{REFERENCE}", &path[..end])).is_some())
        };
        let result = Bytes::from_static(b"{}");
        let filled = self.fill(payload, &result, (form, "1"), &|Placeholder { source, path, .. }| match source {
            Source::Payload if !is_in_reference(path) => in_payload(path),
            Source::Step(number) if !earlier.contains(number) => None,
            _ => Some("\"/1\"".to_owned()),
        });
        filled.map(drop)
    }

    fn fill(
        &self,
        payload: &Bytes,
        result: &Bytes,
        (form, key): (&RequestForm, &str),
        values: Values<'_>,
    ) -> Result<Filled, String> {
        let mut body = match &self.body {
            Body::None => Bytes::new(),
            Body::Payload => payload.clone(),
            Body::Result if result.is_empty() => return Err("the step has no result".to_owned()),
            Body::Result => result.clone(),
            Body::Fields(fields) => fields.json(values)?.into(),
        };
        if let Some(path) = form.key_field.as_ref().filter(|_| self.content_type().is_some()) {
            body = with_values(&body, &[(path, json!(key).to_string())])?;
        }
        if self.encoding == Encoding::Form && !body.is_empty() {
            body = to_form(&body)?.into();
        }
        let mut headers = HeaderMap::new();
        for (name, template) in &self.headers {
            let text = template.fill(values, Some)?;
            // The service would drop spaces at either end.
            let value = HeaderValue::from_str(&text).ok().filter(|_| text.trim_ascii() == text);
            headers
                .insert(name, value.ok_or_else(|| format!("the header {name} must be one line without outer spaces"))?);
        }
        let quote = if form.key == KeyForm::Quoted { "\"" } else { "" };
        let name = HeaderName::try_from(&form.key_header).map_err(|error| error.to_string())?;
        headers.insert(name, HeaderValue::try_from(format!("{quote}{key}{quote}")).map_err(|error| error.to_string())?);
        Ok(Filled { uri: self.target.uri(values)?, key: key.to_owned(), headers, body })
    }
}
