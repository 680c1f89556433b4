//! The released view of the kinds of resources.

use crate::{ResourceName, Settings, resource::ResourceKind, saga::built_in::timer_delay_ms};

/// The kind of a resource that has no participant. Its name is the resource's address in the settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BuiltIn {
    /// An HTTP service that supports idempotency keys.
    Web,
    /// Done when somebody approves it.
    Signal,
    /// Done after the time in its payload.
    Timer,
}

impl BuiltIn {
    #[must_use]
    pub fn parse(address: &str) -> Option<Self> {
        match ResourceKind::parse(address) {
            ResourceKind::Web => Some(Self::Web),
            ResourceKind::Signal => Some(Self::Signal),
            ResourceKind::Timer => Some(Self::Timer),
            ResourceKind::Endpoint | ResourceKind::Stream | ResourceKind::Xa { .. } | ResourceKind::Database { .. } => {
                None
            }
        }
    }

    fn kind(self) -> ResourceKind<'static> {
        match self {
            Self::Web => ResourceKind::Web,
            Self::Signal => ResourceKind::Signal,
            Self::Timer => ResourceKind::Timer,
        }
    }

    #[must_use]
    pub fn name(self) -> &'static str {
        self.kind().name()
    }

    /// Whether its steps only wait, and call nothing.
    #[must_use]
    pub fn waits(self) -> bool {
        self.kind().only_waits()
    }

    /// Reads the payload of a timer: `3d`, as text or as a JSON string.
    ///
    /// # Errors
    /// A hint for people.
    pub fn delay_ms(payload: &[u8]) -> Result<u64, String> {
        timer_delay_ms(payload)
    }
}

impl Settings {
    #[must_use]
    pub fn built_in(&self, resource: &ResourceName) -> Option<BuiltIn> {
        BuiltIn::parse(self.resources.get(resource)?)
    }
}
