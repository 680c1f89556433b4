//! The settings of the cluster, which admins change while it runs.
//!
//! A change is a command in the log, so all nodes use the same settings at the same index. It contains all settings, and
//! names the version that it is based on: if two admins change settings at the same time, the second change is refused.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{Ledger, Rules, Tenant, Timeouts};
use crate::{
    Answer, Caller, ClusterVersion, Fact, OperatorNote, Refusal, ResourceKind, ResourceName, Role, TenantName,
};

/// The settings of the cluster. The log stores the position of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Limits and times. The width of a bucket never changes.
    pub rules: Rules,
    /// The participants, each with its address as in the section `resources` of the configuration.
    pub resources: BTreeMap<ResourceName, String>,
    pub tenants: BTreeMap<TenantName, Tenant>,
    /// Callers whose certificates and tokens are not accepted any more.
    pub blocked: BTreeSet<Caller>,
    /// The tokens of people and programs, by name.
    pub tokens: BTreeMap<String, Token>,
    pub timeouts: Timeouts,
}

/// What the cluster keeps of a token: `vdt_NAME_SECRET`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    pub role: Role,
    /// The hash of the token.
    pub sha256: [u8; 32],
}

impl Token {
    /// Makes a token with a random secret. Returns what the cluster keeps, and the text for its owner.
    #[must_use]
    pub fn issue(role: Role, name: &str, secret: [u8; 32]) -> (Self, String) {
        let secret = hex::encode(secret);
        let text = format!("vdt_{name}_{secret}");
        (Self { role, sha256: Sha256::digest(&text).into() }, text)
    }

    /// Whether this is its text. Takes the same time for each text.
    fn admits(&self, text: &str) -> bool {
        let hash: [u8; 32] = Sha256::digest(text).into();
        hash.iter().zip(&self.sha256).fold(0, |difference, (one, other)| difference | (one ^ other)) == 0
    }
}

/// A limit of the whole cluster, or of a tenant. New variants are added at the end, because the log stores their position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Limit {
    Open,
    Branches,
    BranchesPerResource,
    Keys,
    Sessions,
}

impl Limit {
    pub const ALL: [Self; 5] = [Self::Open, Self::Branches, Self::BranchesPerResource, Self::Keys, Self::Sessions];
    /// The valid values of a limit. Larger ones are typing errors.
    pub const RANGE: RangeInclusive<u64> = 1..=1_000_000_000;

    /// The name, as in the section `limits` of the configuration.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Branches => "branches",
            Self::BranchesPerResource => "branches_per_resource",
            Self::Keys => "keys",
            Self::Sessions => "sessions",
        }
    }

    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|limit| limit.name() == name)
    }

    /// What it limits.
    #[must_use]
    pub fn of(self) -> &'static str {
        match self {
            Self::Open => "open transactions",
            Self::Branches => "branches of one transaction",
            Self::BranchesPerResource => "unsettled branches at one resource",
            Self::Keys => "idempotency keys",
            Self::Sessions => "sessions",
        }
    }
}

impl Rules {
    #[must_use]
    pub fn limit(mut self, limit: Limit) -> u64 {
        *self.limit_mut(limit)
    }

    pub fn limit_mut(&mut self, limit: Limit) -> &mut u64 {
        match limit {
            Limit::Open => &mut self.max_open,
            Limit::Branches => &mut self.max_branches,
            Limit::BranchesPerResource => &mut self.max_open_per_resource,
            Limit::Keys => &mut self.max_keys,
            Limit::Sessions => &mut self.max_sessions,
        }
    }
}

impl Settings {
    /// The owner of a token. None if it is not valid, or not any more.
    #[must_use]
    pub fn owner_of_token(&self, text: &str) -> Option<Caller> {
        let (name, _) = text.strip_prefix("vdt_")?.split_once('_')?;
        let token = self.tokens.get(name).filter(|token| token.admits(text))?;
        Some(Caller { role: token.role, name: name.to_owned() })
    }

    /// An upper bound of the size in the log, in bytes.
    #[must_use]
    pub(crate) fn size(&self) -> usize {
        const FIXED: usize = 64;
        let resources: usize = self.resources.iter().map(|(name, address)| name.as_str().len() + address.len()).sum();
        let tenants: usize = self.tenants.values().map(Tenant::size).sum();
        let blocked: usize = self.blocked.iter().map(|caller| caller.name.len()).sum();
        let tokens: usize = self.tokens.keys().map(String::len).sum();
        let count = self.resources.len() + self.tenants.len() + self.blocked.len() + self.tokens.len();
        resources + tenants + blocked + tokens + (count + 4) * FIXED
    }
}

impl Ledger {
    /// The settings in force; the defaults before the cluster is initialized.
    #[must_use]
    pub fn settings(&self) -> &Arc<Settings> {
        &self.settings
    }

    /// The index of the log entry that changed the settings last.
    #[must_use]
    pub fn settings_version(&self) -> u64 {
        self.settings_version
    }

    /// How much of a limit is in use. For a limit that holds for each resource: the usage of the resource with the
    /// most. None for branches, which are limited for each transaction.
    #[must_use]
    pub fn used(&self, limit: Limit) -> Option<u64> {
        match limit {
            Limit::Open => {
                let long = self.long_sagas(None);
                Some(long.max(self.usage.unfinished.len() as u64 - long))
            }
            Limit::Branches => None,
            Limit::BranchesPerResource => {
                Some(self.usage.unsettled.keys().map(|resource| self.counted_at(resource)).max().unwrap_or(0))
            }
            Limit::Keys => Some(self.keys.len() as u64),
            Limit::Sessions => Some(self.sessions.len() as u64),
        }
    }

    /// Replaces all settings. A repeated command finds them changed already, and succeeds.
    ///
    /// A limit may be set below its present usage: nothing is dropped, but nothing new is admitted until usage falls. A
    /// resource with unsettled branches stays, because they need it.
    pub(super) fn change_settings(
        &mut self,
        based_on: u64,
        wanted: &Settings,
        note: &OperatorNote,
        summary: &str,
    ) -> Answer {
        let mut wanted = wanted.clone();
        wanted.rules.bucket_ms = self.settings.rules.bucket_ms;
        for limit in Limit::ALL {
            let value = wanted.rules.limit(limit);
            if !Limit::RANGE.contains(&value) {
                return Err(Refusal::LimitOutOfRange { limit, value });
            }
        }
        if wanted == *self.settings {
            return Ok(());
        }
        if based_on != self.settings_version {
            return Err(Refusal::SettingsChanged { based_on, current: self.settings_version });
        }
        let is_gone = |name: &&ResourceName| match [&*self.settings, &wanted].map(|it| ResourceKind::of(name, it)) {
            [Some(former), Some(kind)] => self.version >= ClusterVersion::V6 && !kind.can_replace(former),
            [None, _] | [_, None] => true,
        };
        let mut removed = self.settings.resources.keys().filter(is_gone);
        if let Some(resource) = removed.find(|name| self.unsettled_at(name) > 0) {
            return Err(Refusal::ResourceInUse { resource: resource.clone(), branches: self.unsettled_at(resource) });
        }
        self.replace_settings(wanted);
        self.record_action(note, summary.to_owned(), Some(Fact::SettingsChanged));
        Ok(())
    }

    pub(crate) fn replace_settings(&mut self, settings: Settings) {
        // A longer retention does not bring back what has been dropped.
        let horizon = self.has_forgotten_outcomes().then(|| self.horizon());
        self.settings = Arc::new(settings);
        self.settings_version = self.index;
        self.forget_removed_resources();
        if let Some(horizon) = horizon {
            self.clocks.keep_horizon(horizon);
        }
    }
}
