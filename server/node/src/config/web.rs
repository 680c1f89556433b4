//! The web services of a node: `[web]`.
//!
//! They are not in the cluster's settings, because an admin could then have a node send any of its files anywhere.

use std::{
    collections::BTreeMap,
    num::NonZeroU32,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use axum::http::{HeaderName, StatusCode, Uri, header};
use serde::Deserialize;
use verdict_connect::{
    Secret,
    tls::{Tls, Verify},
};
use verdict_engine::{
    address::is_loopback,
    internal::{Body, Bounds, Encoding, ReplyRule, Shape, WebRules, digest},
};
use verdict_protocol::{KeyForm, RequestForm, ResourceKind, ResourceName};

use super::{
    Settings,
    sources::{self, ConfigError, Sources},
    values::Time,
    web_request::{BodyKind, RequestKeys},
};
use crate::web_services::{Endpoint, EndpointOptions, Endpoints, Proxy};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// The key, and what is wrong with it.
pub(super) type Problem = (String, String);

/// The keys of one service. It has no debug output, because URLs and headers may have secrets.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Web {
    action: Option<String>,
    undo: Option<String>,
    action_body: Option<BodyKind>,
    undo_body: Option<BodyKind>,
    action_fields: Option<toml::Table>,
    undo_fields: Option<toml::Table>,
    encoding: Encoding,
    action_headers: BTreeMap<String, String>,
    undo_headers: BTreeMap<String, String>,
    action_replies: Vec<ReplyRule>,
    undo_replies: Vec<ReplyRule>,
    refuse: Option<Vec<u16>>,
    undone: Vec<u16>,
    not_processed: Vec<u16>,
    undo_is_safe: bool,
    references: Option<References>,
    key_header: Option<String>,
    key_form: KeyForm,
    key_field: Option<String>,
    key_lifetime: Option<Time>,
    attempts: Option<u32>,
    abort_after_attempts: Option<u32>,
    undo_earlier_when_parked: bool,
    headers: BTreeMap<String, String>,
    header_files: BTreeMap<String, PathBuf>,
    timeout: Option<Time>,
    proxy: Option<String>,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
}

#[derive(Clone, Copy, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum References {
    Payload,
    Declared,
}

impl Web {
    /// Relative paths start at `folder`.
    pub(super) fn open(self, folder: &Path, insecure: bool) -> Result<Endpoint, Problem> {
        let key_header = self.key_header.as_deref().unwrap_or("idempotency-key");
        let key_header = parse_header(key_header).map_err(|problem| ("key_header".to_owned(), problem))?;
        let mut headers = self.read_headers(&key_header, folder).map_err(|(key, problem)| (key.to_owned(), problem))?;
        let taken: Vec<_> = headers.iter().map(|(name, _)| name).chain([&key_header]).cloned().collect();
        let rules = Arc::new(self.read_rules(insecure, &key_header, &taken)?);
        self.check_rules(&rules).map_err(|(key, problem)| (key.to_owned(), problem.to_owned()))?;
        let proxy = self.proxy.as_deref().map(|text| read_proxy(text, &rules, &mut headers, insecure));
        let proxy = proxy.transpose().map_err(|problem| ("proxy".to_owned(), problem.to_owned()))?;
        let uses_tls = rules.shapes().any(|shape| shape.target.is_https);
        let files = [("ca", &self.ca), ("cert", &self.cert), ("key", &self.key)];
        if let Some((key, _)) = files.into_iter().find(|(_, file)| file.is_some() && !uses_tls) {
            return Err((key.to_owned(), "has no effect without https".to_owned()));
        }
        let [ca, certificate, key] = files.map(|(_, file)| file.as_ref().map(|file| folder.join(file)));
        let tls_key = if ca.is_some() { "ca" } else { "cert" };
        let options = EndpointOptions {
            rules,
            headers,
            proxy,
            timeout: self.timeout.map_or(DEFAULT_TIMEOUT, Duration::from),
            tls: Tls { verify: if uses_tls { Verify::Full } else { Verify::Nothing }, ca, certificate, key },
        };
        Endpoint::new(options).map_err(|error| (tls_key.to_owned(), error.to_string()))
    }

    fn read_rules(&self, insecure: bool, key_header: &HeaderName, taken: &[HeaderName]) -> Result<WebRules, Problem> {
        let action = RequestKeys {
            is_undo: false,
            url: self.action.clone(),
            body: self.action_body,
            fields: self.action_fields.clone(),
            headers: self.action_headers.clone(),
            replies: self.action_replies.clone(),
            statuses: self.refuse.clone().unwrap_or_else(|| WebRules::DEFAULT_REFUSE.into()),
        };
        let undo = RequestKeys {
            is_undo: true,
            url: self.undo.clone(),
            body: self.undo_body,
            fields: self.undo_fields.clone(),
            headers: self.undo_headers.clone(),
            replies: self.undo_replies.clone(),
            statuses: self.undone.clone(),
        };
        let encoded = |shape| Arc::new(Shape { encoding: self.encoding, ..shape });
        let request = (&self.action, &self.action_fields, &self.action_headers, self.action_body.map(|it| it as u8));
        Ok(WebRules {
            action: action.read_optional(insecure, taken)?.map(encoded),
            undo: undo.read_optional(insecure, taken)?.map(encoded),
            is_undo_safe: self.undo_is_safe,
            refuses_result_fields: self.references.is_none(),
            not_processed: self.not_processed.clone(),
            abort_after_attempts: self.abort_after_attempts.and_then(NonZeroU32::new),
            form: RequestForm {
                key: self.key_form,
                key_header: key_header.to_string(),
                key_field: self.key_field.clone(),
                searches_payload: self.references == Some(References::Payload),
                digest: digest(&serde_json::json!([request, self.encoding == Encoding::Form]).to_string()),
            },
            bounds: Bounds {
                key_lifetime: self.key_lifetime.map_or(Bounds::DEFAULT.key_lifetime, Duration::from),
                attempts: self.attempts.and_then(NonZeroU32::new),
                undo_earlier: self.undo_earlier_when_parked,
            },
        })
    }

    /// Finds keys that contradict others.
    fn check_rules(&self, rules: &WebRules) -> Result<(), (&'static str, &'static str)> {
        let has_no_body = rules.shapes().all(|shape| matches!(shape.body, Body::None));
        let is_nameless = |path: &String| path.split('/').any(str::is_empty);
        let needs_reply = rules.undo.as_ref().is_some_and(|undo| undo.needs_reply());
        let may_have_run = self.not_processed.iter().any(|status| !matches!(status, 400..500 | 503));
        let mut turned_away = self.not_processed.iter().filter_map(|status| StatusCode::from_u16(*status).ok());
        let is_ambiguous = turned_away.any(|status| rules.action.iter().any(|it| it.answers.may_be_final(status)));
        let parks_first = self.attempts.is_some() && self.attempts <= self.abort_after_attempts;
        let problems = [
            (rules.shapes().count() == 0, "action", "cannot be \"none\" if the undo is"),
            (rules.action.is_none() && needs_reply, "undo", "cannot use a reply: there is no action"),
            (rules.action.is_none() && self.refuse.is_some(), "refuse", "has no effect: there is no action"),
            (self.undo_is_safe && rules.undo.is_none(), "undo_is_safe", "has no effect: there is no undo"),
            (self.undo_is_safe && needs_reply, "undo_is_safe", "such an undo cannot use the action's reply"),
            (self.encoding == Encoding::Form && has_no_body, "encoding", "has no effect: no request has a body"),
            (self.key_field.is_some() && has_no_body, "key_field", "has no effect: no request has a body"),
            (self.key_field.as_ref().is_some_and(is_nameless), "key_field", "write a name, or a path such as meta/key"),
            (self.attempts == Some(0), "attempts", "must be at least 1"),
            (self.abort_after_attempts == Some(0), "abort_after_attempts", "must be at least 1"),
            (parks_first, "abort_after_attempts", "must be below `attempts`, after which the step is parked"),
            (may_have_run, "not_processed", "list only statuses 4xx and 503: after others a request may have run"),
            (is_ambiguous, "not_processed", "has a status to which `refuse` or a rule gives another meaning"),
        ];
        problems.into_iter().try_for_each(|(applies, key, problem)| if applies { Err((key, problem)) } else { Ok(()) })
    }

    fn read_headers(
        &self,
        key_header: &HeaderName,
        folder: &Path,
    ) -> Result<Vec<(HeaderName, Secret)>, (&'static str, String)> {
        let texts = self.headers.iter().map(|(name, text)| ("headers", name, Secret::Text(text.clone())));
        let files =
            self.header_files.iter().map(|(name, file)| ("header_files", name, Secret::File(folder.join(file))));
        let mut headers: Vec<(HeaderName, Secret)> = Vec::new();
        for (key, name, secret) in texts.chain(files) {
            let name = parse_header(name).map_err(|problem| (key, problem))?;
            if name == key_header || headers.iter().any(|(earlier, _)| *earlier == name) {
                return Err((key, format!("{name} is set twice, or is the header of the idempotency key")));
            }
            Endpoint::read_header(&secret).map_err(|problem| (key, format!("{name}: {problem}")))?;
            headers.push((name, secret));
        }
        Ok(headers)
    }
}

/// Takes the proxy's login out of `headers`: the service must not see it.
fn read_proxy(
    text: &str,
    rules: &WebRules,
    headers: &mut Vec<(HeaderName, Secret)>,
    insecure: bool,
) -> Result<Proxy, &'static str> {
    let is_plain = |it: &Uri| it.scheme_str() == Some("http") && it.port().is_some() && it.path() == "/";
    let address = text.trim().parse().ok().filter(|it| is_plain(it) && !text.contains(['@', '?', '#']));
    let address = address.ok_or("write http://HOST:PORT, and put a login into header_files as Proxy-Authorization")?;
    let is_encrypted = rules.shapes().all(|shape| shape.target.is_https);
    if !(is_encrypted || insecure || is_loopback(address.host().unwrap_or_default().trim_matches(['[', ']']))) {
        return Err("traffic to the proxy would not be encrypted: write https:// in the URLs, or set insecure = true");
    }
    let place = headers.iter().position(|(name, _)| name == header::PROXY_AUTHORIZATION);
    Ok(Proxy { address, login: place.map(|place| headers.remove(place).1) })
}

/// Reads only `[web]` of a file, which need not have a node's other keys.
pub fn load_web_services(path: &Path) -> Result<Endpoints, ConfigError> {
    let (mut settings, sources) = sources::read(path, sources::environment())?;
    settings.open_web_services(&sources, path.parent().unwrap_or(Path::new("")))
}

impl Settings {
    /// Each table in `[web]` also declares its resource.
    pub(super) fn open_web_services(&mut self, sources: &Sources, folder: &Path) -> Result<Endpoints, ConfigError> {
        let mut endpoints = Endpoints::new();
        for (name, table) in std::mem::take(&mut self.web) {
            let key = format!("web.{name}");
            let resource = ResourceName::try_from(name.as_str()).map_err(|error| sources.error(&key, error))?;
            let address = self.resources.entry(name).or_insert_with(|| ResourceKind::Web.name().to_owned());
            if !ResourceKind::parse(address).calls_web_service() {
                return Err(sources.error(&key, "has another address in [resources]: remove one of them"));
            }
            let endpoint = table.open(folder, self.insecure);
            let endpoint = endpoint.map_err(|(last, problem)| sources.error(&format!("{key}.{last}"), problem))?;
            endpoints.insert(resource, Arc::new(endpoint));
        }
        Ok(endpoints)
    }
}

pub(super) fn parse_header(name: &str) -> Result<HeaderName, String> {
    let own = [header::CONTENT_LENGTH, header::TRANSFER_ENCODING, header::ACCEPT_ENCODING];
    let parsed = HeaderName::try_from(name).ok().filter(|name| !own.contains(name));
    // An invalid name is often a whole header with its secret, so it is not shown.
    parsed.ok_or_else(|| "has an invalid name of a header, or one that Verdict sets: write NAME = \"VALUE\"".to_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use super::*;

    #[test]
    fn a_key_that_cannot_work_is_refused_by_name() {
        const BOTH: &str = "action = 'http://localhost/a'\nundo = 'DELETE http://localhost/a/{id}'\n";
        const GET: &str = "action = 'GET http://localhost/{$payload/id}'\nundo = 'none'\n";
        let open = |text: &str| toml::from_str::<Web>(text).unwrap().open(Path::new("/nowhere"), false).map(drop);
        assert_eq!([BOTH, GET].map(open), [Ok(()), Ok(())]);
        for (text, key) in [
            ("undo = 'none'".to_owned(), "action"),
            ("action = 'http://localhost/a'".to_owned(), "undo"),
            ("action = 'http://pay.example.org/'\nundo = 'none'".to_owned(), "action"),
            ("action = 'http://localhost/{id}'\nundo = 'none'".to_owned(), "action"),
            ("action = 'https://localhost/'\nundo = 'none'\nca = 'missing.pem'".to_owned(), "ca"),
            ("action = 'none'\nundo = 'none'".to_owned(), "action"),
            ("action = 'none'\nundo = 'http://localhost{$location}'".to_owned(), "undo"),
            ("action = 'http://localhost/{$header/id}'\nundo = 'none'".to_owned(), "action"),
            (format!("{BOTH}undo_is_safe = true"), "undo_is_safe"),
            (format!("{GET}undo_is_safe = true"), "undo_is_safe"),
            (format!("{GET}key_field = 'key'"), "key_field"),
            (format!("{BOTH}key_field = ''"), "key_field"),
            (format!("{BOTH}undo_fields.a = '{{$key}}'"), "undo_fields"),
            (format!("{BOTH}undo_fields.a = '{{$Location}}'"), "undo_fields"),
            (format!("{BOTH}not_processed = [504]"), "not_processed"),
            (format!("{BOTH}not_processed = [402]"), "not_processed"),
            (format!("{BOTH}abort_after_attempts = 0"), "abort_after_attempts"),
            (format!("{BOTH}abort_after_attempts = 3\nattempts = 3"), "abort_after_attempts"),
            (format!("{BOTH}attempts = 0"), "attempts"),
            (format!("{BOTH}action_replies = [{{ status = [500], header = 'a', means = 'park' }}]"), "action_replies"),
            (format!("{BOTH}ca = 'ca.pem'"), "ca"),
            (format!("{GET}undo_body = 'result'"), "undo_body"),
            (format!("{GET}action_fields = {{}}"), "action_fields"),
            (format!("{GET}encoding = 'form'"), "encoding"),
            (format!("{BOTH}action_body = 'result'"), "action_body"),
            (format!("{BOTH}action_fields.a = ['{{id}}']"), "action_fields"),
            (format!("{BOTH}undo_fields.a = '{{$result/id}}'"), "undo_fields"),
            (format!("{BOTH}undo_fields.a = nan"), "undo_fields"),
            (format!("{BOTH}undo_fields.a = 1\nundo_body = 'none'"), "undo_fields"),
            (format!("{BOTH}undo_headers.Host = '{{id}}'"), "undo_headers"),
            (format!("{BOTH}action_headers.Idempotency-Key = 'a'"), "action_headers"),
            (format!("{BOTH}undo_replies = [{{ status = [400], means = 'refused' }}]"), "undo_replies"),
            (format!("{BOTH}action_replies = [{{ status = [500], means = 'refused' }}]"), "action_replies"),
            (format!("{BOTH}action_replies = [{{ status = [200], at = 'a', means = 'done' }}]"), "action_replies"),
            (format!("{BOTH}action_replies = [{0}, {0}]", "{ status = [200], means = 'done' }"), "action_replies"),
            (format!("{BOTH}proxy = 'localhost:3128'"), "proxy"),
            (format!("{BOTH}proxy = 'http://me:secret@localhost:3128'"), "proxy"),
            (format!("{BOTH}proxy = 'http://proxy.example.org:3128'"), "proxy"),
            (format!("{BOTH}refuse = [500]"), "refuse"),
            (format!("{BOTH}undone = [429]"), "undone"),
            (format!("{BOTH}headers = {{ Idempotency-Key = 'a' }}"), "headers"),
            (format!("{BOTH}headers = {{ a = \"b\\nc: d\" }}"), "headers"),
            (format!("{BOTH}header_files = {{ Authorization = 'missing' }}"), "header_files"),
        ] {
            assert_eq!(open(&text).map_err(|(key, _)| key), Err(key.to_owned()), "{text}");
        }
    }
}
