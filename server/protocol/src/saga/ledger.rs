//! Sagas in the ledger. A saga is a transaction whose branches run in an order: it is voting while its steps run,
//! delegated while its pivot decides, and decided like any other.

use std::{collections::BTreeSet, sync::Arc};

use crate::{
    Answer, BranchId, BranchNumber, Change, ClusterVersion, Key, Ledger, Limit, OpenTransaction, Outcome, Phase,
    Reason, ReasonCode, Refusal, ResourceKind, Saga, SagaPlan, Settlement, Step, StepKind, StepResult, TenantName, Xid,
    formats::digest::plan_digest,
    ledger::{
        bucket::Extra,
        transition::{Action, Input, ListMatch, next_action},
    },
};

/// Results are kept with the outcome of an ended saga if they have at most this many bytes together.
const MAX_KEPT_RESULTS: usize = 256;

/// The results of the steps that are kept with an outcome. From version 5, one empty result records that they were dropped.
pub(crate) type KeptResults = Box<[(BranchNumber, Vec<u8>)]>;

impl Ledger {
    /// Registers the steps of a saga and closes its list.
    pub(crate) fn submit(
        &mut self,
        xid: Xid,
        plan: &SagaPlan,
        tenant: Option<&TenantName>,
        changes: &mut Vec<Change>,
    ) -> Answer {
        match next_action(self.txn_state(xid), Input::Prepare(self.match_plan(xid, plan))) {
            Action::CloseList => {}
            // No step has run, so nobody needs a recorded outcome.
            Action::AbortAndRefuse(refusal) => return Err(refusal),
            other => return other.into_answer(),
        }
        plan.check(self.version)?;
        if let Some(key) = &plan.key {
            self.check_key(key, xid).map_err(|refusal| match refusal {
                Refusal::KeyTaken { holder } if self.is_other_than_saga(holder, key, plan) => {
                    Refusal::KeyMismatch { holder }
                }
                refusal => refusal,
            })?;
            self.keys.hold(key.clone(), xid);
        }
        let deadline = self.at.plus(plan.time_limit_ms.min(self.longest_saga_ms()));
        self.open_transaction(xid, deadline, tenant);
        let transaction = Arc::make_mut(self.open.get_mut(&xid).expect("it was just opened"));
        transaction.key.clone_from(&plan.key);
        transaction.saga = Some(Box::new(Saga::new(plan)));
        transaction.phase = Phase::Voting { deadline, list: plan_digest(plan, self.version), delegate: plan.pivot() };
        for step in &plan.steps {
            transaction.register(xid, &step.branch, &mut self.usage);
        }
        if !self.count_votes(xid, changes) {
            changes.push(Change::ListClosed { xid, deadline });
            self.record_step(xid, Step::Voting);
        }
        Ok(())
    }

    /// The highest time limit of a saga.
    #[must_use]
    pub fn longest_saga_ms(&self) -> u64 {
        let rules = &self.settings.rules;
        if self.version >= ClusterVersion::V5 { rules.longest_lifetime_ms } else { rules.max_lifetime_ms }
    }

    /// Why a saga must be aborted if its results are too long together. They would not fit into a message.
    pub(crate) fn excess_of_results(&self, xid: Xid) -> Option<Reason> {
        let (bytes, limit) = (self.transaction(xid)?.result_bytes(), SagaPlan::MAX_DATA);
        (bytes > limit && self.version >= ClusterVersion::V5).then(|| {
            let text =
                format!("the results have {bytes} bytes together, above the limit of {limit}: return ids instead");
            Reason { retryable: false, ..Reason::new(ReasonCode::Limit, text) }
        })
    }

    /// The saga may have begun before version 7.
    pub(crate) fn is_digest_of(&self, stored: u64, plan: &SagaPlan) -> bool {
        [ClusterVersion::V6, self.version].into_iter().any(|version| plan_digest(plan, version) == stored)
    }

    fn match_plan(&self, xid: Xid, plan: &SagaPlan) -> ListMatch {
        match (self.closed_list_digest(xid), self.transaction(xid)) {
            (Some(closed), _) if self.is_digest_of(closed, plan) => ListMatch::Same,
            // It was begun in another way: its other branches, its key and its session do not belong to a saga.
            (Some(_), _) | (None, Some(_)) => ListMatch::Conflict,
            (None, None) => self.match_branches(xid, plan.steps.iter().map(|step| &step.branch), true),
        }
    }

    /// Whether this saga was submitted already, or aborted before that, so that submitting it would change nothing.
    #[must_use]
    pub fn has_submitted(&self, xid: Xid, plan: &SagaPlan) -> bool {
        let list = self.match_plan(xid, plan);
        self.cluster.is_some() && next_action(self.txn_state(xid), Input::Prepare(list)) == Action::NoChange
    }

    /// Marks the steps that need no message about the outcome: after COMMITTED those without a confirm, after ABORTED
    /// those that were never called, because they run only after COMMITTED or after all steps.
    pub(crate) fn release_steps(&mut self, xid: Xid, outcome: Outcome, was_delegated: bool) {
        // The lost cluster may have committed a continued saga, and a web service keeps no record that would show it.
        let may_have_run = self.version() >= ClusterVersion::V6 && !was_delegated && self.is_continued(xid);
        let unproven: Vec<_> = (self.transaction(xid).filter(|_| may_have_run).iter())
            .flat_map(|open| open.branches.iter())
            .filter(|(_, step)| ResourceKind::of(&step.resource, self.settings()) == Some(ResourceKind::Web))
            .map(|(number, _)| *number)
            .collect();
        let Some(open) = self.open.get_mut(&xid) else { return };
        let Some(saga) = open.saga.clone() else { return };
        let mut released = Vec::new();
        for (number, branch) in &mut Arc::make_mut(open).branches {
            let is_finished = match (outcome, saga.kind(*number)) {
                (Outcome::Committed, StepKind::Step) => saga.output(*number).is_some_and(|output| output.no_confirm),
                (Outcome::Aborted, _) if unproven.contains(number) => false,
                (Outcome::Aborted, StepKind::Pivot) => !was_delegated,
                (Outcome::Aborted, StepKind::Retriable) => true,
                (Outcome::Committed, StepKind::Pivot | StepKind::Retriable) | (Outcome::Aborted, StepKind::Step) => {
                    false
                }
            };
            if is_finished && branch.awaits_settling() {
                branch.settlement = Some(Settlement::Done);
                released.push(BranchId { xid, number: *number });
            }
        }
        released.into_iter().for_each(|branch| self.release_if_settled(branch));
    }

    /// The results of a saga's steps, as far as they are recorded and kept. The resources of an ended saga are unknown.
    #[must_use]
    pub fn results(&self, xid: Xid) -> Vec<(BranchNumber, Vec<u8>)> {
        match self.transaction(xid) {
            Some(open) => open.results().map(|result| (result.number, result.value)).collect(),
            None => self.kept_results(xid).iter().filter(|(_, value)| !value.is_empty()).cloned().collect(),
        }
    }

    /// Whether the saga has ended, and its results were too long to keep. False if it was decided before version 5.
    #[must_use]
    pub fn has_dropped_results(&self, xid: Xid) -> bool {
        self.transaction(xid).is_none() && self.kept_results(xid).iter().any(|(_, value)| value.is_empty())
    }

    /// Takes the results that are too long to keep, of the sagas that the last entry decided.
    pub fn take_long_results(&mut self) -> Vec<(Xid, Vec<StepResult>)> {
        std::mem::take(&mut self.long_results)
    }

    fn kept_results(&self, xid: Xid) -> &[(BranchNumber, Vec<u8>)] {
        let record = self.outcomes.get(xid, &self.settings.rules);
        record.and_then(|record| record.extra.as_ref()).map_or(&[], |extra| &extra.results)
    }

    /// The results and the tenant to keep with the outcome.
    pub(crate) fn extra_to_keep(&mut self, xid: Xid) -> Option<Box<Extra>> {
        let mut results = self.results(xid);
        if results.iter().map(|(_, value)| value.len()).sum::<usize>() > MAX_KEPT_RESULTS {
            let long = self.transaction(xid).into_iter().flat_map(OpenTransaction::results).collect();
            self.long_results.push((xid, long));
            results.clear();
            if self.version >= ClusterVersion::V5 {
                results.push((0, Vec::new()));
            }
        }
        let tenant = self.tenant(xid).cloned();
        (!results.is_empty() || tenant.is_some()).then(|| Box::new(Extra { results: results.into(), tenant }))
    }

    /// Checks that no other transaction holds the key, and that there is room for it.
    pub(crate) fn check_key(&self, key: &Key, xid: Xid) -> Answer {
        let limit = self.settings.rules.max_keys;
        let tenant = key.tenant().and_then(|tenant| self.settings.tenants.get_key_value(tenant));
        match self.keys.holder(key) {
            Some((holder, _)) if holder != xid => Err(Refusal::KeyTaken { holder }),
            None if self.keys.len() as u64 >= limit => Err(Refusal::Limit { what: Limit::Keys.of().to_owned(), limit }),
            None => tenant
                .map_or(Ok(()), |(tenant, _)| self.check_quota(tenant, Limit::Keys, || self.keys.of_tenant(tenant))),
            Some(_) => Ok(()),
        }
    }
}

impl OpenTransaction {
    /// The recorded results of a saga's steps.
    pub fn results(&self) -> impl Iterator<Item = StepResult> {
        let outputs = self.saga.iter().flat_map(|saga| saga.outputs.iter());
        outputs.filter_map(|(number, (_, output))| {
            let resource = self.branches.get(number)?.resource.clone();
            (!output.result.is_empty()).then(|| StepResult { number: *number, resource, value: output.result.clone() })
        })
    }

    /// The recorded results that a step receives.
    #[must_use]
    pub fn results_before(&self, number: BranchNumber) -> Vec<StepResult> {
        let before = self.saga.as_ref().map(|saga| saga.before(number)).unwrap_or_default();
        self.results().filter(|result| before.contains(&result.number)).collect()
    }

    /// The branches that may receive the outcome now, and have not acknowledged it.
    ///
    /// In a saga, steps are undone from the last to the first, and retriable steps run in their order. `acknowledged`
    /// are the branches whose acknowledgement is not in the log yet.
    #[must_use]
    pub fn due_branches(&self, acknowledged: &BTreeSet<BranchNumber>) -> BTreeSet<BranchNumber> {
        let waits = |number| {
            !acknowledged.contains(&number) && self.branches.get(&number).is_some_and(|branch| branch.awaits_settling())
        };
        let (Some(saga), Phase::Decided { outcome, .. }) = (&self.saga, &self.phase) else {
            return self.branches.keys().copied().filter(|number| waits(*number)).collect();
        };
        // A step that was settled by hand delays no other one.
        let is_finished = |number| !waits(number) || saga.is_by_hand(number);
        let by_hand = saga.by_hand.keys().copied().filter(|number| waits(*number));
        match outcome {
            Outcome::Aborted => saga.undoable(is_finished).into_iter().chain(by_hand).collect(),
            Outcome::Committed => {
                let is_retriable = |number| saga.kind(number) == StepKind::Retriable;
                let retriable =
                    saga.runnable(StepKind::Retriable, |number| !is_retriable(number) || is_finished(number));
                let to_confirm =
                    self.branches.keys().copied().filter(|number| !is_retriable(*number) && waits(*number));
                to_confirm.chain(retriable).chain(by_hand).collect()
            }
        }
    }
}
