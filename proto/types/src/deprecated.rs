//! The names of release 0.1.0.

use crate::{LogTime, Xid};

impl Xid {
    #[doc(hidden)]
    #[deprecated(note = "use `created_at`")]
    pub fn birth(&self) -> LogTime {
        self.created_at()
    }
}
