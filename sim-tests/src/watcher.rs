//! A client that watches the cluster's events and records them.
//!
//! It dies with its client's process. The next process continues after the last index whose events were all received.

use std::{mem, sync::Arc};

use verdict_client::WatchQuery;

use crate::{plan::Host, shared::Shared};

pub(crate) async fn watch(shared: Arc<Shared>, host: Host) {
    let after = shared.watch_log.start_segment();
    let mut watch = shared.verdict(host).watch(WatchQuery { after: Some(after), ..WatchQuery::default() });
    let mut failing = false;
    loop {
        match watch.next().await {
            Ok(watched) => {
                shared.history.note(host, format_args!("receives {watched:?}"));
                shared.watch_log.record(watched, watch.last_index().unwrap_or(after));
                failing = false;
            }
            Err(error) => {
                if !mem::replace(&mut failing, true) {
                    shared.history.note(host, format_args!("receives no events: {error}"));
                }
            }
        }
    }
}
