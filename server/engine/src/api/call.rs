//! A call at the leader: what its caller may see and use.

use std::{collections::BTreeMap, ops::Deref, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use verdict_proto::v1;
use verdict_protocol::{
    self as protocol, BranchId, Caller, Key, OperatorNote, Owner, Refusal, ResourceName, Role, SessionRef, Tenant,
    TenantName, Timeouts, Xid,
};

use super::{access, context::ApiContext, error::ApiError, redaction::Redact, wire};

/// Entries of a list in one reply, unless the call sets a limit.
const DEFAULT_PAGE: u32 = 100;
const MAX_PAGE: u32 = 1_000;
/// How long an action waits until it is in the audit. The record is not lost if it takes longer.
const AUDIT_TIMEOUT: Duration = Duration::from_millis(200);

/// What the tenants with quotas of calls do at this node.
pub(crate) type TenantCalls = Mutex<BTreeMap<TenantName, TenantUse>>;

#[derive(Debug)]
pub(crate) struct TenantUse {
    /// Calls that are processed now.
    in_progress: u64,
    /// The second that `in_second` counts, as its first instant.
    second: Instant,
    in_second: u64,
}

impl TenantUse {
    /// Counts a call, unless it is above a quota. Then returns the quota.
    fn add(&mut self, tenant: &Tenant) -> Result<(), TenantQuota> {
        if self.second.elapsed() >= Duration::from_secs(1) {
            (self.second, self.in_second) = (Instant::now(), 0);
        }
        if let Some(limit) = tenant.max_calls.filter(|limit| self.in_progress >= *limit) {
            return Err(TenantQuota { limit, unit: "at a time" });
        }
        if let Some(limit) = tenant.max_calls_per_second.filter(|limit| self.in_second >= *limit) {
            return Err(TenantQuota { limit, unit: "in a second" });
        }
        self.in_progress += 1;
        self.in_second += 1;
        Ok(())
    }
}

struct TenantQuota {
    limit: u64,
    unit: &'static str,
}

/// What a caller may see of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sight {
    All,
    /// It may be the caller's or another tenant's.
    Outcome,
    Nothing,
}

/// A call with its caller.
#[derive(Debug)]
pub(super) struct Call<'a> {
    api: &'a ApiContext,
    /// None without TLS: such a caller may do everything.
    pub(super) caller: Option<&'a Caller>,
    /// The tenant of a client.
    pub(super) tenant: Option<TenantName>,
    /// Whether the call counts towards the tenant's quotas.
    is_counted: bool,
    /// The times of the cluster.
    pub(super) timeouts: Timeouts,
}

impl Deref for Call<'_> {
    type Target = ApiContext;

    fn deref(&self) -> &ApiContext {
        self.api
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let Some(tenant) = self.tenant.as_ref().filter(|_| self.is_counted) else { return };
        let mut calls = self.api.tenant_calls.lock();
        if let Some(usage) = calls.get_mut(tenant) {
            usage.in_progress -= 1;
        }
    }
}

impl<'a> Call<'a> {
    /// Admits a call. Those that add work count towards the quota of their tenant; votes, inquiries and reads do not.
    pub(super) fn admit(api: &'a ApiContext, caller: Option<&'a Caller>, method: &str) -> Result<Self, ApiError> {
        let settings = api.settings();
        let tenant = caller.and_then(|caller| settings.tenant_of(caller)).cloned();
        let adds_work = [
            "Transactions/Begin",
            "Transactions/Enlist",
            "Transactions/Commit",
            "Transactions/RunSaga",
            "Sagas/Run",
            "WebSteps/RunSaga",
        ];
        let mut call = Self { api, caller, tenant, is_counted: false, timeouts: settings.timeouts };
        if let Some(name) = call.tenant.as_ref().filter(|_| adds_work.contains(&method))
            && let Some(tenant) = settings.tenants.get(name)
        {
            let mut calls = api.tenant_calls.lock();
            // Those of removed tenants are not needed any more.
            calls.retain(|known, usage| usage.in_progress > 0 || settings.tenants.contains_key(known));
            let unused = || TenantUse { in_progress: 0, second: Instant::now(), in_second: 0 };
            let added = calls.entry(name.clone()).or_insert_with(unused).add(tenant);
            added.map_err(|TenantQuota { limit, unit }| ApiError::TooManyTenantCalls {
                tenant: name.clone(),
                limit,
                unit,
            })?;
            call.is_counted = true;
        }
        Ok(call)
    }

    pub(super) fn is_client(&self) -> bool {
        self.caller.is_some_and(|caller| caller.role == Role::Client)
    }

    /// Removes the data of the business from a reply, if the caller is a reader.
    pub(super) fn redact(&self, reply: &mut impl Redact) {
        if is_reader(self.caller) {
            reply.redact(&self.settings());
        }
    }

    /// A participant serves many tenants, and learns xids of all. So it sees no results, and of a transaction in which it
    /// has no open branch only the outcome.
    pub(super) fn limit_for_participant(&self, status: &mut v1::TransactionStatus) {
        let Some(participant) = self.caller.filter(|caller| caller.role == Role::Participant) else { return };
        if status.branches.iter().all(|branch| branch.resource != participant.name) {
            status.branches.clear();
            status.words.clear();
        }
        status.redact(&self.settings());
    }

    pub(super) fn sight(&self, xid: Xid) -> Sight {
        if !self.is_client() {
            return Sight::All;
        }
        self.group.read(|ledger, _| match protocol::owner(ledger, xid) {
            Owner::Tenant(tenant) if tenant != self.tenant.as_ref() => Sight::Nothing,
            Owner::Lost if self.tenant.is_some() => Sight::Outcome,
            Owner::Tenant(_) | Owner::Lost | Owner::Anybody => Sight::All,
        })
    }

    /// Removes what another tenant may have written, or its name, from the status of a transaction without an owner.
    pub(super) fn conceal(&self, xid: Xid, mut status: v1::TransactionStatus) -> v1::TransactionStatus {
        let may_be_foreign =
            |ledger: &protocol::Ledger| !ledger.settings().tenants.is_empty() && ledger.is_unclaimed(xid);
        if let Some(reason) =
            status.reason.as_mut().filter(|_| self.is_client() && self.group.read(|ledger, _| may_be_foreign(ledger)))
        {
            let named = reason.text.split_once(" of tenant ").and_then(|(_, rest)| rest.split(' ').next());
            if reason.code == "ROLLBACK"
                || named.is_some_and(|named| self.tenant.as_ref().is_none_or(|own| own.as_str() != named))
            {
                "the transaction was aborted before it had a branch".clone_into(&mut reason.text);
            }
        }
        status
    }

    /// Refuses the transaction of another tenant, as if it did not exist.
    pub(super) fn check_transaction(&self, xid: Xid) -> Result<(), ApiError> {
        match self.sight(xid) {
            Sight::All => Ok(()),
            // Its owner would take "unknown" for proof that it has not committed.
            Sight::Outcome => Err(Refusal::Expired.into()),
            Sight::Nothing => Err(Refusal::UnknownTransaction.into()),
        }
    }

    /// Reads the xid of a call that may begin or end a transaction, and checks that the caller may use it.
    pub(super) fn own_xid(&self, wire: &[u8]) -> Result<Xid, ApiError> {
        let xid = wire::xid(wire).map_err(ApiError::Invalid)?;
        self.check_transaction(xid)?;
        Ok(xid)
    }

    /// Refuses a new xid that is further ahead than any saga needs. Participants would keep its records for that long.
    pub(super) fn check_postdating(&self, xid: Xid) -> Result<(), ApiError> {
        let ahead_ms = xid.created_at().since(xid.begun_at());
        // The time limit is rounded up to a power of two.
        let is_too_far = |ledger: &protocol::Ledger, _: &_| {
            ahead_ms / 2 >= ledger.rules().longest_lifetime_ms && ledger.status(xid).state == protocol::State::Unknown
        };
        if xid.is_postdated() && self.group.read(is_too_far) {
            let ahead = protocol::format_duration(ahead_ms);
            return Err(ApiError::Invalid(format!(
                "xid: it is postdated by {ahead}, more than retention.longest_lifetime needs"
            )));
        }
        Ok(())
    }

    /// The tenant of a transaction that this call may begin. A participant joins the one of its client.
    pub(super) fn tenant_for(&self, xid: Xid) -> Option<TenantName> {
        if self.is_client() { self.tenant.clone() } else { self.group.read(|ledger, _| ledger.tenant(xid).cloned()) }
    }

    pub(super) fn check_resource(&self, resource: &str) -> Result<(), ApiError> {
        access::check_resource(self.caller, resource)
    }

    pub(super) fn check_serving(&self, resource: &str) -> Result<(), ApiError> {
        access::check_serving(&self.settings(), self.caller, resource)
    }

    /// Refuses a participant that acts for a branch of another resource. An unknown branch may be its own.
    pub(super) fn check_branch(&self, BranchId { xid, number }: BranchId) -> Result<(), ApiError> {
        self.group.read(|ledger, _| {
            let branch = ledger.transaction(xid).and_then(|open| open.branches.get(&number));
            branch.map_or(Ok(()), |branch| self.check_resource(branch.resource.as_str()))
        })
    }

    /// Whether the caller may enlist a resource. Another tenant's resource looks as if it did not exist.
    pub(super) fn check_use(&self, xid: Xid, resource: &ResourceName) -> Result<(), wire::Invalid> {
        let settings = self.settings();
        // Operators and admins may use all.
        let is_limited = self.caller.is_some_and(|caller| matches!(caller.role, Role::Client | Role::Participant));
        if settings.resources.contains_key(resource)
            && (!is_limited || settings.may_use(self.tenant_for(xid).as_ref(), resource))
        {
            Ok(())
        } else {
            Err(format!(
                "there is no resource {resource}: `verdict resource list` shows them, `verdict resource add` adds one"
            ))
        }
    }

    /// An idempotency key, among those of the tenant.
    pub(super) fn key(&self, wire: String) -> Result<Option<Key>, wire::Invalid> {
        let key = wire::key(wire)?;
        Ok(key.map(|key| match &self.tenant {
            Some(tenant) => key.of_tenant(tenant),
            None => key,
        }))
    }

    /// A session, among those of the tenant.
    pub(super) fn session(&self, wire: Option<v1::SessionRef>) -> Result<Option<SessionRef>, wire::Invalid> {
        let session = wire::session(wire)?;
        Ok(session.map(|SessionRef { name, epoch }| SessionRef { name: self.session_name(name), epoch }))
    }

    pub(super) fn session_name(&self, name: protocol::SessionName) -> protocol::SessionName {
        match &self.tenant {
            Some(tenant) => name.of_tenant(tenant),
            None => name,
        }
    }

    pub(super) fn would_block_itself(&self, settings: &protocol::Settings) -> bool {
        self.caller.is_some_and(|caller| settings.blocked.contains(caller))
    }

    /// The note of an operator. The name of the caller replaces the one that a person has given.
    pub(super) fn note(&self, wire: Option<v1::OperatorNote>) -> Result<OperatorNote, ApiError> {
        let mut note = wire.unwrap_or_default();
        if let Some(caller) = self.caller {
            note.who = caller.to_string();
        }
        wire::operator_note(Some(note)).map_err(ApiError::Invalid)
    }

    /// Records an action that is not in the log otherwise.
    pub(super) async fn record_action(&self, action: String) {
        self.record_with_reason(action, "").await;
    }

    pub(super) async fn record_with_reason(&self, action: String, reason: &str) {
        let who = self.caller.map_or_else(|| "somebody without a certificate".to_owned(), Caller::to_string);
        let note = OperatorNote { who, why: protocol::shorten(reason, OperatorNote::MAX_TEXT).into_owned() };
        drop(timeout(AUDIT_TIMEOUT, self.request(protocol::Request::Audit { note, action, fact: None })).await);
    }

    /// Whether a call that applications make too belongs into the audit. They would flood it, and without credentials they
    /// look like operators. So such a caller counts only if it has given a reason for the audit.
    pub(super) fn is_intervention(&self, audit_reason: Option<&str>) -> bool {
        self.caller.map_or(audit_reason.is_some(), |caller| matches!(caller.role, Role::Operator | Role::Admin))
    }

    /// The xid with the key of its open transaction. A record of the audit outlasts the place where the key can be looked up.
    pub(super) fn name_for_audit(&self, xid: Xid) -> String {
        let key = self.group.read(|ledger, _| ledger.transaction(xid)?.key.clone());
        key.map_or_else(|| xid.to_string(), |key| format!("{xid} with the key \"{key}\""))
    }
}

pub(super) fn is_reader(caller: Option<&Caller>) -> bool {
    caller.is_some_and(|caller| caller.role == Role::Reader)
}

/// The length of a page, for the limit that a call has set. 0 means that it has set none.
pub(super) fn page_size(limit: u32) -> u32 {
    if limit == 0 { DEFAULT_PAGE } else { limit.min(MAX_PAGE) }
}
