//! The files that a running node reads again: certificates when they change, and its configuration on SIGHUP.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    time::{Instant, sleep},
};
use toml::Table;
use verdict_client::tls::{Tls, TlsError};

use super::{config::Config, web_services::WebServices};

/// How often a node looks at its certificate files.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// A certificate that expires within this time is logged once a day.
const WARN_BEFORE: Duration = Duration::from_secs(30 * 24 * 3_600);
const WARN_EVERY: Duration = Duration::from_secs(24 * 3_600);

/// Follows the files of a node. Never returns.
pub(crate) async fn follow_files(
    config: PathBuf,
    tls: Option<Tls>,
    join: watch::Sender<Vec<String>>,
    web: WebServices,
) {
    let mut hangup = match signal(SignalKind::hangup()) {
        Ok(hangup) => hangup,
        Err(error) => return tracing::warn!(%error, "cannot receive SIGHUP, and reads no files again"),
    };
    let first = read(&config).unwrap_or_default();
    let mut problem = None;
    let mut warn_at = Instant::now();
    loop {
        if let Some(tls) = &tls {
            problem = reload(tls, problem);
            if Instant::now() >= warn_at
                && let Some(error @ TlsError::Expired { .. }) = tls.problem_in(WARN_BEFORE)
            {
                tracing::warn!("{error}");
                warn_at = Instant::now() + WARN_EVERY;
            }
        }
        tokio::select! {
            () = sleep(LOOK_EVERY) => {}
            _ = hangup.recv() => {
                log_changes(&config, &first);
                reload_config(&config, &join, &web);
            }
        }
    }
}

/// Uses the certificate files if they are new. Returns why it cannot. `known` is the problem that was logged last.
fn reload(tls: &Tls, known: Option<String>) -> Option<String> {
    match tls.reload() {
        Ok(is_new) => {
            if is_new {
                tracing::info!("uses the new certificate");
            }
            None
        }
        Err(error) => {
            let error = error.to_string();
            if known.as_ref() != Some(&error) {
                tracing::warn!("cannot use the certificate files, and goes on with the old certificate: {error}");
            }
            Some(error)
        }
    }
}

/// Only a configuration that the node could start with counts.
fn reload_config(config: &Path, join: &watch::Sender<Vec<String>>, services: &WebServices) {
    match Config::load(config) {
        Ok(Config { membership, web, .. }) => {
            if !web.is_empty() {
                tracing::info!(count = web.len(), "read the web services again");
            }
            *services.write() = web;
            if join.send_replace(membership.join.clone()) != membership.join {
                tracing::info!(join = membership.join.join(", "), "read new addresses in `join`");
            }
        }
        Err(error) => tracing::warn!(
            "kept the addresses in `join` and the web services, because the configuration is invalid: {error}"
        ),
    }
}

/// Logs which keys of the configuration have changed since the start. They need a restart.
fn log_changes(config: &Path, first: &Table) {
    let now = match read(config) {
        Ok(now) => now,
        Err(problem) => return tracing::warn!("{}: {problem}; nothing has changed", config.display()),
    };
    let keys: BTreeSet<&String> = first.keys().chain(now.keys()).collect();
    let mut changed: Vec<&str> =
        keys.into_iter().filter(|key| first.get(*key) != now.get(*key)).map(String::as_str).collect();
    if changed.is_empty() {
        tracing::info!(
            "read the configuration again: nothing has changed in it; each new connection reads its dsn_file"
        );
    }
    changed.retain(|key| !["join", "web"].contains(key));
    if !changed.is_empty() {
        tracing::warn!(changed = changed.join(", "), "read the configuration again: these keys need a restart");
    }
}

fn read(config: &Path) -> Result<Table, String> {
    let text = fs::read_to_string(config).map_err(|error| error.to_string())?;
    verdict_support::toml_file::parse(&text)
}
