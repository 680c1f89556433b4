//! The web services of a node: `[web]`.
//!
//! They are not in the cluster's settings, because an admin could then have a node send any of its files anywhere.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use axum::http::{HeaderName, Method, header};
use serde::Deserialize;
use verdict_connect::{
    Secret,
    tls::{Tls, Verify},
};
use verdict_server::{
    address::is_loopback,
    internal::{FinalStatuses, Target, UndoBody, WebRules},
};

use super::values::Time;
use crate::node::web_services::{Endpoint, EndpointOptions};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// The key, and what is wrong with it.
type Problem = (&'static str, String);

/// The keys of one service. It has no debug output, because URLs and headers may have secrets.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Web {
    action: Option<String>,
    undo: Option<String>,
    undo_body: Option<UndoBody>,
    refuse: Option<Vec<u16>>,
    undone: Vec<u16>,
    key_header: Option<String>,
    headers: BTreeMap<String, String>,
    header_files: BTreeMap<String, PathBuf>,
    timeout: Option<Time>,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl Web {
    /// Relative paths start at `folder`.
    pub(super) fn open(self, folder: &Path, insecure: bool) -> Result<Endpoint, Problem> {
        let (action, undo) = self.read_targets(insecure)?;
        let uses_tls = action.is_https || undo.as_ref().is_some_and(|undo| undo.is_https);
        let files = [("ca", &self.ca), ("cert", &self.cert), ("key", &self.key)];
        if let Some((key, _)) = files.into_iter().find(|(_, file)| file.is_some() && !uses_tls) {
            return Err((key, "has no effect without https".to_owned()));
        }
        let [ca, certificate, key] = files.map(|(_, file)| file.as_ref().map(|file| folder.join(file)));
        let tls_key = if ca.is_some() { "ca" } else { "cert" };
        let key_header = self.key_header.as_deref().unwrap_or("idempotency-key");
        let key_header = parse_header(key_header).map_err(|problem| ("key_header", problem))?;
        let headers = self.read_headers(&key_header, folder)?;
        let rules = WebRules {
            action,
            undo,
            undo_body: self.undo_body.unwrap_or_default(),
            refuse: check_statuses("refuse", self.refuse.unwrap_or_else(|| WebRules::DEFAULT_REFUSE.into()))?,
            undone: check_statuses("undone", self.undone)?,
        };
        let options = EndpointOptions {
            rules,
            key_header,
            headers,
            timeout: self.timeout.map_or(DEFAULT_TIMEOUT, Duration::from),
            tls: Tls { verify: if uses_tls { Verify::Full } else { Verify::Nothing }, ca, certificate, key },
        };
        Endpoint::new(options).map_err(|error| (tls_key, error.to_string()))
    }

    fn read_targets(&self, insecure: bool) -> Result<(Target, Option<Target>), Problem> {
        let read = |key: &'static str, text: &Option<String>, hint: &str| {
            let text = text.as_deref().ok_or_else(|| (key, format!("is missing: write {hint}")))?;
            let target = Target::parse(text).map_err(|problem| (key, problem))?;
            if target.is_https || insecure || is_loopback(&target.host) {
                return Ok(target);
            }
            let host = target.host;
            Err((key, format!("traffic to {host} would not be encrypted: write https://, or set insecure = true")))
        };
        let action = read("action", &self.action, "the URL that does the step")?;
        if action.has_placeholders() || action.method == Method::DELETE {
            return Err((
                "action",
                "sends the payload as its body: it cannot have a {placeholder} or use DELETE".to_owned(),
            ));
        }
        let undo = match self.undo.as_deref() {
            Some("none") => None,
            _ => {
                Some(read("undo", &self.undo, "the URL that undoes the step, or \"none\" if there is nothing to undo")?)
            }
        };
        if self.undo_body.is_some() && undo.as_ref().is_none_or(|undo| undo.method == Method::DELETE) {
            return Err(("undo_body", "has no effect: this undo has no body".to_owned()));
        }
        Ok((action, undo))
    }

    fn read_headers(&self, key_header: &HeaderName, folder: &Path) -> Result<Vec<(HeaderName, Secret)>, Problem> {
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

fn parse_header(name: &str) -> Result<HeaderName, String> {
    let own = [header::CONTENT_LENGTH, header::TRANSFER_ENCODING, header::ACCEPT_ENCODING];
    let parsed = HeaderName::try_from(name).ok().filter(|name| !own.contains(name));
    parsed.ok_or_else(|| format!("{name:?} is invalid, or is a header that Verdict sets"))
}

fn check_statuses(key: &'static str, statuses: Vec<u16>) -> Result<FinalStatuses, Problem> {
    FinalStatuses::new(statuses).map_err(|problem| (key, problem))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use super::*;

    #[test]
    fn a_key_that_cannot_work_is_refused_by_name() {
        const BOTH: &str = "action = 'http://localhost/a'\nundo = 'DELETE http://localhost/a/{id}'\n";
        let open = |text: &str| toml::from_str::<Web>(text).unwrap().open(Path::new("/nowhere"), false).map(drop);
        assert_eq!(open(BOTH), Ok(()));
        for (text, key) in [
            ("undo = 'none'".to_owned(), "action"),
            ("action = 'http://localhost/a'".to_owned(), "undo"),
            ("action = 'http://pay.example.org/'\nundo = 'none'".to_owned(), "action"),
            ("action = 'http://localhost/{id}'\nundo = 'none'".to_owned(), "action"),
            ("action = 'https://localhost/'\nundo = 'none'\nca = 'missing.pem'".to_owned(), "ca"),
            (format!("{BOTH}ca = 'ca.pem'"), "ca"),
            (format!("{BOTH}undo_body = 'result'"), "undo_body"),
            (format!("{BOTH}refuse = [500]"), "refuse"),
            (format!("{BOTH}undone = [429]"), "undone"),
            (format!("{BOTH}headers = {{ Idempotency-Key = 'a' }}"), "headers"),
            (format!("{BOTH}headers = {{ a = \"b\\nc: d\" }}"), "headers"),
            (format!("{BOTH}header_files = {{ Authorization = 'missing' }}"), "header_files"),
        ] {
            assert_eq!(open(&text).map_err(|(key, _)| key), Err(key), "{text}");
        }
    }
}
