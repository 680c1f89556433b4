//! The names of release 3d1344c.

use crate::{LogTime, Xid};

impl Xid {
    #[doc(hidden)]
    #[deprecated(note = "use `created_at`")]
    pub fn birth(&self) -> LogTime {
        self.created_at()
    }
}
