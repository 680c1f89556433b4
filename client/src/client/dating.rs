//! Dates new xids after the frozen window of a restored cluster.

use std::time::Duration;

use tokio::time::Instant;
use tonic::{Status, metadata::MetadataMap};
use verdict_types::{LogTime, Xid};

use super::{CallError, RefusalCode};
use crate::wire::{XID_DATE, is_frozen, millis};

const MISDATED: &str = "nothing has happened: the transaction began before this client knew that the cluster was restored. Start a new one";

/// What a node has offered.
#[derive(Clone, Copy, Debug)]
pub(super) struct XidDate {
    frozen_before: LogTime,
    date: LogTime,
    received: Instant,
}

impl XidDate {
    pub(super) fn read(metadata: &MetadataMap) -> Option<Self> {
        let (frozen_before, date) = metadata.get(XID_DATE)?.to_str().ok()?.split_once(',')?;
        let time = |text: &str| text.parse().ok().map(LogTime::from_millis);
        Some(Self { frozen_before: time(frozen_before)?, date: time(date)?, received: Instant::now() })
    }

    pub(super) fn freezes(self, xid: Xid) -> bool {
        xid.begun_at() < self.frozen_before
    }

    /// It advances, or xids would collide, and slowly, so that the clock passes it.
    pub(super) fn now(self) -> LogTime {
        self.date.plus(millis(self.received.elapsed() / 2))
    }
}

/// The refusal of a frozen xid that the lost cluster cannot know, because it was first sent after that had stopped.
pub(super) fn refusal(status: &Status, xid: Xid, since_first_sent: Duration) -> Option<CallError> {
    let XidDate { frozen_before, date, .. } = XidDate::read(status.metadata())?;
    let is_new = millis(since_first_sent) < date.since(frozen_before).saturating_mul(2);
    (is_new && xid.begun_at() < frozen_before && is_frozen(status))
        .then(|| CallError::Refused { code: RefusalCode::Frozen, text: MISDATED.to_owned() })
}

impl CallError {
    /// Whether a new transaction can take the place of this one at once.
    #[doc(hidden)]
    #[must_use]
    pub fn is_misdated(&self) -> bool {
        self.code() == Some(RefusalCode::Frozen)
    }
}
