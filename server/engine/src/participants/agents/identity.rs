//! Decides whether a database is trusted, and records its identity in the log.
//!
//! After a failover or restore a database is in doubt: it may hold a prepared branch of a commit that the cluster has
//! forgotten. A new confirmation clears the doubt, or a [review](super::failovers) that finds all commits.

use std::time::Duration;

use tokio::time::Instant;
use verdict_protocol::{Command, KnownIdentity, Ledger, ResourceKind, known_identity, known_server, losses};

use super::Database;
use crate::participants::inquirer::LocalInquirer;

/// An identity that was confirmed before is confirmed again with this and a number after it, so that the settings change.
const AGAIN: char = '@';
/// A review has this long to end a doubt before operators hear of it.
const REVIEW_TIME: Duration = Duration::from_secs(10);

pub(super) struct Trust<'a> {
    database: &'a Database,
    inquirer: &'a LocalInquirer,
    /// The number of a record with a doubt that this node has proposed. The proposal may have been lost.
    proposed_doubt: Option<u64>,
    /// Since when the agent has not trusted its database.
    unconfirmed_since: Option<Instant>,
}

impl<'a> Trust<'a> {
    pub(super) fn new(database: &'a Database, inquirer: &'a LocalInquirer) -> Self {
        Self { database, inquirer, proposed_doubt: None, unconfirmed_since: None }
    }

    /// The ledger's record, and the confirmation in the settings.
    fn read(&self) -> (Option<KnownIdentity>, Option<String>) {
        let name = &self.database.name;
        self.inquirer.group.read(|ledger, _| {
            let confirmation = ResourceKind::of(name, ledger.settings()).and_then(ResourceKind::confirmed_identity);
            (known_identity(ledger, name).cloned(), confirmation.map(str::to_owned))
        })
    }

    fn or_configured(&self, confirmation: Option<String>) -> Option<String> {
        confirmation.or_else(|| self.database.options.identity.clone())
    }

    fn is_doubted(&self, known: &KnownIdentity) -> bool {
        known.is_doubted || self.proposed_doubt == Some(known.number + 1)
    }

    fn is_reviewed(&self) -> bool {
        self.inquirer.group.read(|ledger, _| known_server(ledger, &self.database.name).is_some())
    }

    pub(super) fn tell_agent(&self) {
        let agent = &self.database.agent;
        agent.set_reviewed(self.is_reviewed());
        let (known, confirmation) = self.read();
        let Some(known) = known else {
            agent.set_doubted(false);
            return agent.set_confirmed_identity(confirmation.map(|it| identity_in(&it).to_owned()));
        };
        // While a confirmation names another database, this one is not trusted either.
        let unused = self.or_configured(confirmation).filter(|it| Some(it) != known.used_confirmation.as_ref());
        let names_another = unused.is_some_and(|it| identity_in(&it) != known.found);
        agent.set_doubted(self.is_doubted(&known) || names_another);
        agent.set_confirmed_identity(Some(known.found));
    }

    /// Call it after a sweep of the leader. The next sweep repeats a proposal that got lost.
    pub(super) async fn record_identity(&mut self) {
        let Database { name, agent, .. } = self.database;
        let LocalInquirer { group, replica, .. } = self.inquirer;
        if !self.database.is_in_use(group) {
            return;
        }
        let (known, confirmation) = self.read();
        let is_doubted =
            known.as_ref().map_or_else(|| agent.unconfirmed_identity().is_some(), |it| self.is_doubted(it));
        let next = next_record(known.as_ref(), is_doubted, self.or_configured(confirmation), &agent.found_identities());
        if let Some(identity) = next {
            self.proposed_doubt = identity.is_doubted.then_some(identity.number);
            let command = Command::RecordIdentity { resource: name.clone(), identity };
            if group.propose_alone(replica, command).await == Some(Ok(())) {
                self.proposed_doubt = None;
            }
            self.tell_agent();
        }
    }

    /// What an admin has to confirm.
    pub(super) fn awaited_confirmation(&mut self) -> Option<String> {
        let Database { name, agent, .. } = self.database;
        let since = self.unconfirmed_since.take().unwrap_or_else(Instant::now);
        let found = agent.unconfirmed_identity()?.to_string();
        self.unconfirmed_since = Some(since);
        let has_losses = |ledger: &Ledger, _: &_| losses(ledger).get(name).is_some_and(|it| it.await_confirmation());
        if self.is_reviewed() && since.elapsed() < REVIEW_TIME && !self.inquirer.group.read(has_losses) {
            return None;
        }
        let was_confirmed =
            |it: &KnownIdentity| it.is_doubted && it.used_confirmation.as_deref().map(identity_in) == Some(&found);
        Some(match self.read().0.filter(was_confirmed) {
            Some(known) => format!("{found}{AGAIN}{}", known.number),
            None => found,
        })
    }
}

fn identity_in(confirmation: &str) -> &str {
    confirmation.rsplit_once(AGAIN).map_or(confirmation, |(identity, _)| identity)
}

/// The record that follows `known`, if anything has changed. `names` are those of the database that was found.
fn next_record(
    known: Option<&KnownIdentity>,
    is_doubted: bool,
    confirmation: Option<String>,
    names: &[String],
) -> Option<KnownIdentity> {
    // An empty database has no timeline yet, and nothing to lose.
    let found = names.first().filter(|found| known.is_some() || !found.ends_with('/'))?.clone();
    let has_changed = known.is_some_and(|known| known.found != found);
    let mut next = KnownIdentity { found, is_doubted: is_doubted || has_changed, ..known.cloned().unwrap_or_default() };
    let is_named = confirmation.as_deref().is_some_and(|it| names.iter().any(|name| name == identity_in(it)));
    if is_named && confirmation != next.used_confirmation {
        (next.is_doubted, next.used_confirmation) = (false, confirmation);
    }
    (known != Some(&next)).then(|| KnownIdentity { number: next.number + 1, ..next })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step has the names that a sweep finds, the confirmation in force, and whether a doubt remains.
    fn follow(steps: &[(&str, Option<&str>, bool)]) {
        let mut known: Option<KnownIdentity> = None;
        for (place, (names, confirmation, is_doubted)) in steps.iter().enumerate() {
            let names: Vec<String> = names.split(' ').map(str::to_owned).collect();
            let next = |known: Option<&KnownIdentity>| {
                next_record(known, known.is_some_and(|it| it.is_doubted), confirmation.map(str::to_owned), &names)
            };
            known = next(known.as_ref()).or(known);
            assert_eq!(next(known.as_ref()), None, "step {place} is recorded once");
            assert_eq!(known.as_ref().is_some_and(|it| it.is_doubted), *is_doubted, "step {place}");
        }
    }

    #[test]
    fn only_a_new_confirmation_clears_a_doubt() {
        follow(&[("a/1", None, false), ("b/1", None, true), ("a/1", None, true), ("a/1", Some("b/1"), true)]);
        let (first, again) = (Some("a/1"), Some("a/1@3"));
        follow(&[("a/1", first, false), ("b/1", first, true), ("a/1", first, true), ("a/1", again, false)]);
        follow(&[("a/1", None, false), ("a/2", Some("a/2"), false), ("a/2", None, false)]);
    }

    #[test]
    fn a_released_identity_counts_also_after_the_address_has_changed() {
        let released = Some("uid/5");
        follow(&[("1/4", None, false), ("1/5 uid/5", released, false), ("1/5 other/5", released, false)]);
    }

    #[test]
    fn the_first_table_of_an_empty_database_is_no_failover() {
        follow(&[("1/", None, false), ("1/5", None, false), ("1/", None, true)]);
    }
}
