//! Shows operators the commits that databases have lost.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use verdict_client::wire::ToWire as _;
use verdict_proto::v1::{
    DatabaseLosses, ListLossesRequest, ListLossesResponse, LostBranch, LostTransaction, UnclearPeriod, lost_branch,
};
use verdict_protocol::{LogTime, Losses, ResourceKind, ResourceName, Survival, Xid, losses};

use super::{call::Call, error::ApiError, routing::LeaderCall, wire};

const MAX_PAGE: usize = 1_000;

impl LeaderCall for ListLossesRequest {
    const KIND: u32 = 138;
    const METHOD: &'static str = "Doctor/ListLosses";
    type Reply = ListLossesResponse;

    async fn serve(self, api: &Call<'_>) -> Result<ListLossesResponse, ApiError> {
        let after = (!self.after_xid.is_empty()).then(|| wire::xid(&self.after_xid)).transpose();
        let after = after.map_err(|error| ApiError::Invalid(format!("after_xid: {error}")))?;
        let is_database =
            |name: ResourceName| ResourceKind::of(&name, &api.settings()).is_some_and(ResourceKind::is_database);
        if !self.resource.is_empty() && !ResourceName::try_from(&*self.resource).is_ok_and(is_database) {
            let name = &self.resource;
            return Err(ApiError::NoSuchResource(format!(
                "there is no database {name:?}: see `verdict resource list`"
            )));
        }
        api.read_barrier().await?;
        let all = api.group.read(|ledger, _| losses(ledger).clone());
        let is_shown = |confirmed_at: &Option<LogTime>| self.with_confirmed || confirmed_at.is_none();
        let asked = || all.iter().filter(|(name, _)| self.resource.is_empty() || name.as_str() == self.resource);

        let limit = (self.limit as usize).min(MAX_PAGE);
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let mut xids: Vec<Xid> = Vec::new();
        for (_, losses) in asked() {
            let shown = losses.commits.range(range).filter(|(_, (_, confirmed_at))| is_shown(confirmed_at));
            xids.extend(shown.map(|(xid, _)| *xid).take(limit + 1));
        }
        xids.sort_unstable();
        xids.dedup();
        Ok(ListLossesResponse {
            databases: asked().filter_map(|(name, losses)| summarize(name, losses, is_shown)).collect(),
            more: xids.len() > limit,
            transactions: xids.into_iter().take(limit).map(|xid| describe(xid, &all)).collect(),
        })
    }
}

/// None if there is nothing to show.
pub(super) fn summarize(
    resource: &ResourceName,
    losses: &Losses,
    is_shown: impl Fn(&Option<LogTime>) -> bool,
) -> Option<DatabaseLosses> {
    let mut summary = DatabaseLosses::default();
    for (commit, _) in losses.commits.values().filter(|(_, confirmed_at)| is_shown(confirmed_at)) {
        *(if commit.survival() == Survival::Lost { &mut summary.lost } else { &mut summary.unclear }) += 1;
    }
    let periods = losses.periods.iter().filter(|(_, confirmed_at)| is_shown(confirmed_at));
    summary.periods.extend(periods.map(|(period, _)| UnclearPeriod {
        first_ms: period.first.unwrap_or_default().as_millis(),
        last_ms: period.last.as_millis(),
        why: period.why.clone(),
    }));
    (summary != DatabaseLosses::default()).then(|| DatabaseLosses { resource: resource.to_string(), ..summary })
}

/// Several databases may have lost a part of it.
fn describe(xid: Xid, all: &BTreeMap<ResourceName, Arc<Losses>>) -> LostTransaction {
    let mut transaction = LostTransaction { xid: xid.to_wire(), confirmed: true, ..LostTransaction::default() };
    let mut branches: BTreeMap<(u32, &ResourceName), Survival> = BTreeMap::new();
    for (commit, confirmed_at) in all.values().filter_map(|losses| losses.commits.get(&xid)) {
        transaction.key = commit.key.as_ref().map(ToString::to_string).unwrap_or_default();
        transaction.decided_ms = commit.decided_at.as_millis();
        transaction.confirmed &= confirmed_at.is_some();
        for (number, resource, survival) in &commit.branches {
            let worst = branches.entry((*number, resource)).or_insert(*survival);
            *worst = (*survival).max(*worst);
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
    transaction
}
