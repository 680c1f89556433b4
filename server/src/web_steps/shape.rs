//! Builds a request from a step, as the configuration describes it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use verdict_protocol::{BranchNumber, StepResult};

use super::{
    answers::Answers,
    body::{Body, Encoding, to_form},
    references::{REFERENCE, selector},
    target::Target,
    template::{Placeholder, Source, Template, Values},
};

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

    /// The payload has its references replaced.
    pub(super) fn build(
        &self,
        key: &str,
        payload: &Bytes,
        result: &Bytes,
        earlier: &[StepResult],
    ) -> Result<Filled, String> {
        let (in_payload, in_result) = (selector(payload), selector(result));
        let earlier: BTreeMap<_, _> = earlier.iter().map(|it| (it.number, selector(&it.value))).collect();
        self.fill(payload, result, &|Placeholder { source, path, .. }| match source {
            Source::Payload => in_payload(path),
            Source::OwnResult => in_result(path),
            Source::Step(number) => earlier.get(number)?(path),
            Source::Key => Some(serde_json::json!(key).to_string()),
        })
    }

    /// Finds what fails whatever the steps return.
    pub(super) fn check(&self, payload: &Bytes, earlier: &BTreeSet<BranchNumber>) -> Result<(), String> {
        let in_payload = selector(payload);
        let is_in_reference = |path: &str| {
            let path = format!("{path}/");
            let ends = path.match_indices('/').map(|(at, _)| at + 1);
            ends.chain([0]).any(|end| in_payload(&format!("{}{REFERENCE}", &path[..end])).is_some())
        };
        let filled = self.fill(payload, &Bytes::from_static(b"{}"), &|Placeholder { source, path, .. }| match source {
            Source::Payload if !is_in_reference(path) => in_payload(path),
            Source::Step(number) if !earlier.contains(number) => None,
            Source::Payload | Source::Step(_) | Source::OwnResult | Source::Key => Some("1".to_owned()),
        });
        filled.map(drop)
    }

    fn fill(&self, payload: &Bytes, result: &Bytes, values: Values<'_>) -> Result<Filled, String> {
        let mut body = match &self.body {
            Body::None => Bytes::new(),
            Body::Payload => payload.clone(),
            Body::Result if result.is_empty() => return Err("the step has no result".to_owned()),
            Body::Result => result.clone(),
            Body::Fields(fields) => fields.json(values)?.into(),
        };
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
        Ok(Filled { uri: self.target.uri(values)?, headers, body })
    }
}
