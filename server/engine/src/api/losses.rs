//! Shows operators the transactions of which resources have lost a part, and records their repairs.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use verdict_client::wire::ToWire as _;
use verdict_proto::v1::{
    DatabaseLosses, ListLossesRequest, ListLossesResponse, LostBranch, LostTransaction, RecordRepairRequest,
    RecordRepairResponse, UnclearPeriod, lost_branch, lost_transaction::Stage,
};
use verdict_protocol::{
    BranchNumber, Command, ListedCommit, ListedPeriod, LogTime, LossRecord, Losses, Phase, Refusal, ResourceKind,
    ResourceName, Survival, Xid, known_identity, known_server, loss_revision, losses,
};

use super::{call::Call, error::ApiError, routing::LeaderCall, wire};

const MAX_PAGE: usize = 1_000;

impl LeaderCall for ListLossesRequest {
    const KIND: u32 = 138;
    const METHOD: &'static str = "Doctor/ListLosses";
    type Reply = ListLossesResponse;

    async fn serve(self, api: &Call<'_>) -> Result<ListLossesResponse, ApiError> {
        let after = (!self.after_xid.is_empty()).then(|| wire::xid(&self.after_xid)).transpose();
        let after = after.map_err(|error| ApiError::Invalid(format!("after_xid: {error}")))?;
        if !self.resource.is_empty() {
            api.resource_with_data(&self.resource)?;
        }
        if self.look_again {
            let unchecked = api.unchecked_resources();
            let resources =
                api.settings().resources.keys().filter(|it| !unchecked.contains(*it)).cloned().collect::<Vec<_>>();
            api.group.await_new_looks(&resources).await;
        }
        api.read_barrier().await?;
        let all = api.group.read(|ledger, _| losses(ledger).clone());
        let unchecked = api.unchecked_resources();
        let is_shown = |confirmed_at: &Option<LogTime>| self.with_confirmed || confirmed_at.is_none();
        let asked = || all.iter().filter(|(name, _)| self.resource.is_empty() || name.as_str() == self.resource);

        let limit = (self.limit as usize).min(MAX_PAGE);
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let mut xids: Vec<Xid> = Vec::new();
        for (_, losses) in asked() {
            let shown = losses.commits.range(range).filter(|(_, listed)| is_shown(&listed.confirmed_at));
            xids.extend(shown.map(|(xid, _)| *xid).take(limit + 1));
        }
        xids.sort_unstable();
        xids.dedup();
        Ok(ListLossesResponse {
            databases: asked().filter_map(|(name, losses)| summarize(name, losses, is_shown)).collect(),
            more: xids.len() > limit,
            transactions: xids.into_iter().take(limit).map(|xid| api.describe_loss(xid, &all, &unchecked)).collect(),
            unchecked: unchecked.iter().map(ToString::to_string).collect(),
            unconfirmed: api.group.read(|ledger, _| {
                let is_doubted = |name: &&ResourceName| known_identity(ledger, name).is_some_and(|it| it.is_doubted);
                ledger.settings().resources.keys().filter(is_doubted).map(ToString::to_string).collect()
            }),
        })
    }
}

impl LeaderCall for RecordRepairRequest {
    const KIND: u32 = 151;
    const METHOD: &'static str = "Doctor/RecordRepair";
    type Reply = RecordRepairResponse;

    /// A repeated call changes nothing. A late one is refused if the transaction has been listed anew.
    async fn serve(self, api: &Call<'_>) -> Result<RecordRepairResponse, ApiError> {
        let note = api.note(self.note)?;
        let record = if self.service.is_empty() {
            LossRecord::Repair { xid: wire::xid(&self.xid).map_err(ApiError::Invalid)?, revision: self.revision, note }
        } else {
            let resource = api.resource_with_data(&self.service)?;
            if ResourceKind::of(&resource, &api.settings()).is_some_and(ResourceKind::is_database) {
                return Err(ApiError::Invalid(format!(
                    "{resource} is a database: add the identity that `verdict doctor` shows"
                )));
            }
            LossRecord::ConfirmService { resource, note }
        };
        match api.group.propose_alone(&api.replica, Command::RecordLoss(Box::new(record))).await {
            Some(Ok(())) => Ok(RecordRepairResponse {}),
            Some(Err(Refusal::Mismatch)) => Err(ApiError::OutdatedPreview),
            Some(Err(refusal)) => Err(refusal.into()),
            None => Err(ApiError::Interrupted),
        }
    }
}

impl Call<'_> {
    fn resource_with_data(&self, name: &str) -> Result<ResourceName, ApiError> {
        let settings = self.settings();
        let has_data = |name: &ResourceName| {
            ResourceKind::of(name, &settings).is_some_and(|kind| kind.is_database() || kind.may_have_table())
        };
        ResourceName::try_from(name).ok().filter(has_data).ok_or_else(|| {
            ApiError::NoSuchResource(format!("there is no database or service {name:?}: see `verdict resource list`"))
        })
    }

    /// Those that may have lost more than is listed: they do not reply, or are being reviewed.
    fn unchecked_resources(&self) -> BTreeSet<ResourceName> {
        let is_unchecked = |name: &&ResourceName| {
            let is_unreadable = self.sweep_results.get(name).is_some_and(|sweep| sweep.error.is_some());
            let change = self.group.read(|ledger, _| Some(known_server(ledger, name)?.change.as_ref()?.reviewed_at));
            let is_reviewed = change.is_none_or(|reviewed_at| reviewed_at.is_some());
            is_unreadable || !is_reviewed || self.group.is_unchecked(name)
        };
        self.settings().resources.keys().filter(is_unchecked).cloned().collect()
    }

    /// Several resources may have lost a part of it.
    fn describe_loss(
        &self,
        xid: Xid,
        all: &BTreeMap<ResourceName, Arc<Losses>>,
        unchecked: &BTreeSet<ResourceName>,
    ) -> LostTransaction {
        let entries: Vec<&ListedCommit> = all.values().filter_map(|losses| losses.commits.get(&xid)).collect();
        let revision = loss_revision(all, xid);
        let mut transaction = LostTransaction {
            xid: xid.to_wire(),
            confirmed: revision.is_none(),
            revision: revision.unwrap_or_default(),
            ..LostTransaction::default()
        };
        // A repair may have changed any branch, so what was listed before it no longer holds.
        let is_outdated = |listed: &ListedCommit| listed.confirmed_at.is_some() && revision.is_some();
        let mut branches: BTreeMap<(BranchNumber, &ResourceName), Survival> = BTreeMap::new();
        for listed in &entries {
            let commit = &listed.commit;
            transaction.key = commit.key.as_ref().map(ToString::to_string).unwrap_or_default();
            transaction.decided_ms = commit.decided_at.as_millis();
            for (number, resource, survival) in &commit.branches {
                let is_in_period = all.get(resource).is_some_and(|it| has_unclear_period(it, commit.decided_at));
                let is_unproven = revision.is_some() && (is_in_period || unchecked.contains(resource));
                let survival = match survival {
                    _ if is_outdated(listed) => Survival::Unclear,
                    Survival::Kept if is_unproven => Survival::Unclear,
                    survival => *survival,
                };
                let worst = branches.entry((*number, resource)).or_insert(survival);
                *worst = survival.max(*worst);
            }
        }
        transaction.branches.extend(branches.into_iter().map(|((number, resource), survival)| {
            let state = match survival {
                Survival::Kept => lost_branch::State::Kept,
                Survival::Unclear => lost_branch::State::Unclear,
                Survival::Lost => lost_branch::State::Lost,
            };
            LostBranch { number, resource: resource.to_string(), state: state.into() }
        }));
        let stage = self.group.read(|ledger, _| match ledger.transaction(xid).map(|open| &open.phase) {
            Some(Phase::Active { .. } | Phase::Voting { .. }) => Stage::Waiting,
            Some(Phase::Delegated { .. }) => Stage::AtPivot,
            Some(Phase::Decided { .. }) | None if entries.iter().any(|listed| listed.is_aborted) => Stage::Aborted,
            Some(Phase::Decided { .. }) | None => Stage::Committed,
        });
        transaction.set_stage(stage);
        transaction
    }
}

fn has_unclear_period(losses: &Losses, at: LogTime) -> bool {
    let covers = |it: &ListedPeriod| it.period.first <= Some(at) && at <= it.period.last;
    losses.periods.iter().any(|listed| listed.confirmed_at.is_none() && covers(listed))
}

/// None if there is nothing to show.
pub(super) fn summarize(
    resource: &ResourceName,
    losses: &Losses,
    is_shown: impl Fn(&Option<LogTime>) -> bool,
) -> Option<DatabaseLosses> {
    let mut summary = DatabaseLosses::default();
    for listed in losses.commits.values().filter(|listed| is_shown(&listed.confirmed_at)) {
        *(if listed.commit.survival() == Survival::Lost { &mut summary.lost } else { &mut summary.unclear }) += 1;
    }
    let periods = losses.periods.iter().filter(|listed| is_shown(&listed.confirmed_at));
    summary.periods.extend(periods.map(|ListedPeriod { period, .. }| UnclearPeriod {
        first_ms: period.first.unwrap_or_default().as_millis(),
        last_ms: period.last.as_millis(),
        why: period.why.clone(),
    }));
    (summary != DatabaseLosses::default()).then(|| DatabaseLosses { resource: resource.to_string(), ..summary })
}
