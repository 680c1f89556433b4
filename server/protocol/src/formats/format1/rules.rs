//! All rules in which version 1 differs from version 4. Reasons are among them, because they are kept with outcomes.

use crate::{Branch, ClusterVersion, Ledger, Outcome, Refusal, Settlement};

impl Ledger {
    /// The transactions that count towards `limits.open`. In version 1 also those that only wait for an operator.
    pub(crate) fn counted_transactions(&self) -> usize {
        if self.version == ClusterVersion::V1 { self.open.len() } else { self.usage.unfinished.len() }
    }
}

impl ClusterVersion {
    /// Whether a branch counts towards `limits.branches_per_resource`. In version 1 also one that needs no outcome.
    pub(crate) fn counts_branch(self, branch: &Branch) -> bool {
        if self == Self::V1 { branch.settlement.is_none() } else { branch.awaits_settling() }
    }

    /// Whether the ledger records when it was initialized and when its settings changed.
    pub(crate) fn dates_settings(self) -> bool {
        self > Self::V1
    }

    /// Whether the outcomes of xids from the future are kept apart from the buckets.
    pub(crate) fn keeps_future_apart(self) -> bool {
        self > Self::V1
    }

    /// Whether a transaction leaves the session in which it began if it is committed in another one.
    pub(crate) fn moves_between_sessions(self) -> bool {
        self > Self::V1
    }

    /// What is recorded if an operator settles a branch. In version 1 it stays heuristic even if it agrees with the outcome.
    pub(crate) fn settlement_by_hand(self, settlement: Settlement, outcome: Outcome) -> Settlement {
        if self == Self::V1 { settlement } else { settlement.given(outcome) }
    }

    pub(crate) fn presumed_text(self) -> &'static str {
        match self {
            Self::V1 => "a branch asked and nobody had heard of it",
            _ => "a branch inquired about an unknown transaction",
        }
    }

    pub(crate) fn fenced_delegate_text(self) -> &'static str {
        match self {
            Self::V1 => "decides, and did not commit",
            _ => "had to decide, and did not commit",
        }
    }

    pub(crate) fn refusal_text(self, refusal: &Refusal) -> String {
        match (self, refusal) {
            (Self::V1, Refusal::Skewed { ahead_ms, allowed_ms }) => format!(
                "the xid was born {ahead_ms} ms ahead of the cluster's time, more than the {allowed_ms} ms allowed: \
                 correct the client's clock"
            ),
            (Self::V1, Refusal::Limit { what, limit }) => {
                format!("{what} are limited to {limit}: try again when others have ended")
            }
            (Self::V1, Refusal::Fenced) => {
                "another instance has opened the session since, or it was never opened: this one must not work any more"
                    .to_owned()
            }
            _ => refusal.to_string(),
        }
    }
}
