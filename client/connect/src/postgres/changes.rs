//! Notices when the file with a connection string changes, and remembers when its address has moved.

use std::{sync::Arc, time::Instant};

use parking_lot::Mutex;

use super::plan::Plan;
use crate::Secret;

/// Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct Changes {
    /// The last valid text, and when it was first read.
    text: Arc<Mutex<Option<(Secret, Instant)>>>,
    moved_at: Arc<Mutex<Option<Instant>>>,
}

impl Changes {
    pub(super) fn record_move(&self) {
        *self.moved_at.lock() = Some(Instant::now());
    }

    pub(super) fn last(&self, secret: Option<&Secret>) -> Option<Instant> {
        secret.and_then(|secret| self.last_of_file(secret)).max(*self.moved_at.lock())
    }

    /// A file that is being replaced may be missing, empty or incomplete. That is no change.
    fn last_of_file(&self, secret: &Secret) -> Option<Instant> {
        let Secret::File(_) = secret else { return None };
        let mut last = self.text.lock();
        let text = secret.read().unwrap_or_default();
        let is_known = matches!(&*last, Some((Secret::Text(known), _)) if *known == text);
        if !is_known && !text.is_empty() && Plan::parse(&text).is_ok() {
            *last = Some((text.into(), Instant::now()));
        }
        last.as_ref().map(|(_, at)| *at)
    }
}
