//! Lists frozen transactions and thaws them. Evidence comes from the resources, never from the caller.

use verdict_client::wire::{FromWire as _, ToWire as _};
use verdict_proto::v1::{
    FrozenBranch, FrozenTransaction, ListFrozenRequest, ListFrozenResponse, RestoreStatus, ThawRequest, frozen_branch,
};
use verdict_protocol::{Command, Evidence, FoundBranches, Ledger, Outcome, ResourceName, RestoreError, Thaw, Xid};

use super::{backups::unread, call::Call, error::ApiError, routing::LeaderCall, wire};
use crate::restore::{Holding, Holdings, missing_steps, shows_abort};

/// Transactions in one reply. Each costs queries in every database.
const PAGE: usize = 50;

impl LeaderCall for ListFrozenRequest {
    const KIND: u32 = 122;
    const METHOD: &'static str = "Backups/ListFrozen";
    type Reply = ListFrozenResponse;

    async fn serve(self, api: &Call<'_>) -> Result<ListFrozenResponse, ApiError> {
        let only = optional_xid(&self.xid)?;
        let after = optional_xid(&self.after_xid)?;
        let (mut survey, stamp) = api.survey().await?;
        let xids: Vec<Xid> = match only {
            Some(xid) if survey.frozen.contains_key(&xid) || api.group.read(|ledger, _| ledger.is_frozen(xid)) => {
                vec![xid]
            }
            Some(_) => return Err(RestoreError::NotFrozen.into()),
            None => survey.frozen.keys().copied().filter(|xid| Some(*xid) > after).collect(),
        };
        let more = xids.len() > PAGE;
        let mut transactions = Vec::new();
        for xid in xids.into_iter().take(PAGE) {
            let found = survey.inspect(&api.group, &api.agents, stamp, xid).await;
            transactions.push(api.group.read(|ledger, _| describe(ledger, xid, &found)));
        }
        Ok(ListFrozenResponse { transactions, more, unread: unread(survey) })
    }
}

impl LeaderCall for ThawRequest {
    const KIND: u32 = 123;
    const METHOD: &'static str = "Backups/Thaw";
    type Reply = RestoreStatus;

    fn named(&self) -> (&[u8], &str) {
        (&self.xid, "")
    }

    /// Of two thaws the first in the log decides. The other one adds its branches, or is refused.
    async fn serve(self, api: &Call<'_>) -> Result<RestoreStatus, ApiError> {
        let xid = wire::xid(&self.xid).map_err(ApiError::Invalid)?;
        let outcome = Outcome::from_wire(self.outcome).map_err(|error| ApiError::Invalid(error.to_string()))?;
        let mut thaw = Thaw::new(xid, outcome, FoundBranches::new(), api.note(self.note)?);
        let (has_list, known_tenant) =
            api.group.read(|ledger, _| (ledger.has_branch_list(xid), ledger.tenant(xid).cloned()));
        thaw.tenant = known_tenant;
        if !self.tenant.is_empty() {
            let named = api.settings().tenants.get_key_value(self.tenant.as_str()).map(|(name, _)| name.clone());
            if named.is_none() || (thaw.tenant.is_some() && thaw.tenant != named) {
                return Err(ApiError::Invalid(format!(
                    "tenant: {:?} is unknown, or not that of the transaction",
                    self.tenant
                )));
            }
            thaw.tenant = named;
        }
        thaw.key = wire::key(self.key).map_err(ApiError::Invalid)?.map(|key| match &thaw.tenant {
            Some(tenant) => key.of_tenant(tenant),
            None => key,
        });
        (thaw.finished, thaw.force) = (self.finished.into_iter().collect(), self.force);
        let (mut survey, stamp) = api.survey().await?;
        let mut held = survey.inspect(&api.group, &api.agents, stamp, xid).await;
        let (is_aborted, missing) =
            api.group.read(|ledger, _| (shows_abort(ledger, xid, &held), missing_steps(ledger, xid, &held)));
        if outcome == Outcome::Committed {
            if is_aborted {
                return Err(RestoreError::OtherOutcome(Outcome::Aborted).into());
            }
            if let Some(number) = missing.iter().find(|number| !thaw.finished.contains(number)) {
                let text =
                    format!("step {number} has not run: do it by hand, and name it in `verdict tx thaw --finished`");
                return Err(ApiError::Invalid(text));
            }
        }
        // The ledger does not know this proof.
        thaw.force |= is_aborted && thaw.finished.is_empty();
        // Steps that are named are undone by themselves, so that an admin can keep their order.
        let named: Vec<_> = self.branches.iter().map(|branch| branch.number).collect();
        let calls_all = has_list || outcome == Outcome::Aborted && named.is_empty();
        held.0.retain(|(number, _), it| {
            calls_all || named.contains(number) || !matches!(it, Holding::Done | Holding::Begun)
        });
        for FrozenBranch { number, resource, .. } in self.branches {
            if has_list {
                return Err(ApiError::Invalid(
                    "branches: the backup has the whole list, so none can be added".to_owned(),
                ));
            }
            let resource = ResourceName::try_from(resource).map_err(|error| ApiError::Invalid(error.to_string()))?;
            api.check_use(xid, &resource).map_err(ApiError::Invalid)?;
            held.place(number, &resource, Holding::Unknown);
        }
        // The undo of another resource would run.
        if let Some(number) = held.ambiguous().filter(|_| !has_list && held.0.values().any(|it| *it == Holding::Done)) {
            return Err(RestoreError::Branch(number).into());
        }
        thaw.branches = api
            .group
            .read(|ledger, _| held.evidence(|number| named.contains(&number) || is_known(ledger, xid, number)));
        // The proof of the other outcome may be in the resource that does not reply.
        let is_proven = api.group.read(|ledger, _| !ledger.proven_outcomes(xid, &thaw.branches).is_empty());
        for (name, error) in &survey.errors {
            if !is_proven && !self.write_off.iter().any(|other| other == name.as_str()) {
                let text = format!(
                    "{name} may hold evidence, and cannot be read ({error}): repair it, or add --write-off {name}"
                );
                return Err(ApiError::Invalid(text));
            }
        }
        api.operate(Command::Thaw(thaw.clone()), |ledger| ledger.check_thaw(&thaw).map(drop)).await?;
        Ok(RestoreStatus { unread: unread(survey), ..api.restore_status() })
    }
}

fn is_known(ledger: &Ledger, xid: Xid, number: u32) -> bool {
    ledger.transaction(xid).is_some_and(|open| open.branches.contains_key(&number))
}

pub(super) fn evidence(ledger: &Ledger, xid: Xid, held: &Holdings) -> FoundBranches {
    held.evidence(|number| is_known(ledger, xid, number))
}

pub(super) fn optional_xid(bytes: &[u8]) -> Result<Option<Xid>, ApiError> {
    (!bytes.is_empty()).then(|| wire::xid(bytes)).transpose().map_err(ApiError::Invalid)
}

fn describe(ledger: &Ledger, xid: Xid, held: &Holdings) -> FrozenTransaction {
    let found = evidence(ledger, xid, held);
    let mut proven = ledger.proven_outcomes(xid, &found);
    proven.extend(shows_abort(ledger, xid, held).then_some(Outcome::Aborted));
    let proven = proven.into_iter().map(|outcome| outcome.to_wire().into()).collect();
    let branches = found.into_iter().map(|((number, resource), evidence)| {
        let evidence = match evidence {
            Evidence::Prepared => frozen_branch::Evidence::Prepared,
            Evidence::Committed => frozen_branch::Evidence::Committed,
            Evidence::RolledBack => frozen_branch::Evidence::RolledBack,
            _ => frozen_branch::Evidence::Unknown,
        };
        FrozenBranch { number, resource: resource.into(), evidence: evidence.into() }
    });
    let saga = ledger.is_saga(xid);
    let has_list = ledger.has_branch_list(xid);
    FrozenTransaction { xid: xid.to_wire(), saga, has_list, branches: branches.collect(), proven }
}
