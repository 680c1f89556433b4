//! The service for `verdict restore finish`.

use std::{sync::Arc, time::Duration};

use futures_util::future::try_join_all;
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use verdict_client::wire::ToWire as _;
use verdict_proto::v1::{
    AdvanceRestoreRequest, CloseRestoreRequest, RecordGroup, RestoreStatus, ReviewRequest, ReviewResponse,
    ReviewedTransaction, ScanRecordsRequest, ScanRecordsResponse, restore_status::Stage, restores_server::Restores,
};
use verdict_protocol::{self as protocol, Command, OperatorNote, ResourceKind, RestoreError, StepNote, Thaw, Xid};

use super::{
    Services,
    backups::{advance, unread, with_gaps},
    call::Call,
    context::ApiContext,
    error::ApiError,
    routing::LeaderCall,
    thaw::{evidence, optional_xid},
    wire,
};
use crate::restore::{Action, Holdings, Loss, Problem, Survey, is_overdue, judge};

/// A review begins no further transaction after this time.
const TIME_PER_PAGE: Duration = Duration::from_secs(1);
const LISTED_GROUPS: usize = 200;
const LISTED_XIDS: usize = 1_000;
/// More sagas of one page share an audit record. Otherwise they would push all other records out of the ledger.
const AUDITED_SINGLY: usize = 20;
const CONTINUED_AT_ONCE: usize = 100;

type Groups = Vec<(Holdings, Vec<Xid>)>;

#[derive(Debug)]
struct Service(Arc<ApiContext>);

impl Services {
    /// For `verdict restore finish`.
    #[must_use]
    pub fn restores(&self) -> impl Restores + use<> {
        Service(Arc::clone(&self.0))
    }
}

#[tonic::async_trait]
impl Restores for Service {
    async fn review(&self, request: Request<ReviewRequest>) -> Result<Response<ReviewResponse>, Status> {
        self.0.route(request).await
    }

    async fn scan_records(
        &self,
        request: Request<ScanRecordsRequest>,
    ) -> Result<Response<ScanRecordsResponse>, Status> {
        self.0.route(request).await
    }

    async fn close(&self, request: Request<CloseRestoreRequest>) -> Result<Response<RestoreStatus>, Status> {
        self.0.route(request).await
    }
}

impl LeaderCall for ReviewRequest {
    const KIND: u32 = 125;
    const METHOD: &'static str = "Restores/Review";
    type Reply = ReviewResponse;

    async fn serve(self, api: &Call<'_>) -> Result<ReviewResponse, ApiError> {
        let note = api.note(self.note)?;
        let after = optional_xid(&self.after_xid)?;
        let mut xids =
            self.xids.iter().map(|xid| wire::xid(xid)).collect::<Result<Vec<_>, _>>().map_err(ApiError::Invalid)?;
        let (mut survey, stamp) = api.survey().await?;
        if self.continue_sagas {
            // Each run of `restore finish` makes one such call, also without xids.
            api.record_finish(&note).await?;
        } else if xids.is_empty() {
            xids.extend(survey.frozen.keys());
        }
        xids.sort_unstable();
        let is_short = api
            .group
            .read(|ledger, _| ledger.facts().backup_end(ledger.incarnation()))
            .is_some_and(|end| end.is_recent);
        let loss = Loss { is_accepted: self.accept_loss, is_short };
        let began = Instant::now();
        let mut transactions = Vec::new();
        let mut continued = Vec::new();
        let mut more = false;
        for xid in xids.into_iter().filter(|xid| Some(*xid) > after) {
            if began.elapsed() > TIME_PER_PAGE || transactions.len() == LISTED_XIDS {
                more = true;
                break;
            }
            let held = survey.inspect(&api.group, &api.agents, stamp, xid).await;
            let (action, key, pattern, has_list) = api.group.read(|ledger, _| {
                let key = ledger.transaction(xid).and_then(|open| Some(open.key.as_ref()?.as_str().to_owned()));
                let pattern = held.pattern(ledger.transaction(xid));
                (judge(ledger, xid, &held, loss), key.unwrap_or_default(), pattern, ledger.has_branch_list(xid))
            });
            let has_no_trace = action == Err(Problem::NoTrace);
            let result = match action {
                _ if self.continue_sagas && api.group.read(|ledger, _| is_overdue(ledger, xid)) => {
                    Err(ApiError::Invalid("its time limit has passed: use --committed or --aborted".to_owned()))
                }
                _ if self.continue_sagas => api.check_continuing(xid, &held).map(|xid| continued.extend(xid)),
                Err(problem) => Err(ApiError::Invalid(problem.to_string())),
                Ok(_) if !has_list && !survey.errors.is_empty() => {
                    Err(ApiError::Invalid("a resource that does not reply may hold a branch".to_owned()))
                }
                Ok(Action::Continue) => api.check_continuing(xid, &held).map(|xid| continued.extend(xid)),
                Ok(Action::Thaw(outcome)) => {
                    let why = format!("the resources hold {held}");
                    let note =
                        OperatorNote { who: note.who.clone(), why: verdict_protocol::shorten(&why, 200).to_string() };
                    let mut thaw =
                        Thaw::new(xid, outcome, api.group.read(|ledger, _| evidence(ledger, xid, &held)), note);
                    // The ledger knows fewer proofs.
                    thaw.force = api.group.read(|ledger, _| ledger.check_thaw(&thaw).is_err());
                    api.operate(Command::Thaw(thaw.clone()), |ledger| ledger.check_thaw(&thaw).map(drop)).await
                }
            };
            let problem = match result {
                Err(ApiError::Invalid(problem)) => problem,
                result => result.map(|()| String::new())?,
            };
            transactions.push(ReviewedTransaction {
                xid: xid.to_wire(),
                key,
                pattern,
                has_no_trace: has_no_trace && !self.continue_sagas,
                problem,
            });
        }
        api.continue_sagas(&continued, &note).await?;
        Ok(ReviewResponse { transactions, more })
    }
}

impl LeaderCall for ScanRecordsRequest {
    const KIND: u32 = 126;
    const METHOD: &'static str = "Restores/ScanRecords";
    type Reply = ScanRecordsResponse;

    async fn serve(self, api: &Call<'_>) -> Result<ScanRecordsResponse, ApiError> {
        let (survey, groups) = api.scan().await?;
        let done = groups.is_some();
        let groups = groups.into_iter().flatten().take(LISTED_GROUPS).map(|(held, xids)| RecordGroup {
            pattern: held.to_string(),
            count: xids.len() as u64,
            xids: xids.iter().rev().take(LISTED_XIDS).map(|xid| xid.to_wire()).collect(),
            may_be_complete: held.may_be_complete(),
        });
        Ok(ScanRecordsResponse { done, groups: groups.collect(), unread: unread(survey) })
    }
}

impl LeaderCall for CloseRestoreRequest {
    const KIND: u32 = 127;
    const METHOD: &'static str = "Restores/Close";
    type Reply = RestoreStatus;

    async fn serve(self, api: &Call<'_>) -> Result<RestoreStatus, ApiError> {
        let Self { complete, write_off, note } = self;
        advance(api, AdvanceRestoreRequest { stage: Stage::Closed.into(), force: false, write_off, note }, &complete)
            .await
    }
}

impl ApiContext {
    /// Returns the saga, unless it is no longer frozen.
    fn check_continuing(&self, xid: Xid, held: &Holdings) -> Result<Option<Xid>, ApiError> {
        let (is_frozen, can_continue) =
            self.group.read(|ledger, _| (ledger.is_frozen(xid), held.allows_continuing(ledger.transaction(xid))));
        if !is_frozen {
            return Ok(None);
        }
        if !can_continue {
            return Err(ApiError::Invalid(
                "only a saga in the backup can go on, unless its steps show an outcome".to_owned(),
            ));
        }
        Ok(Some(xid))
    }

    /// Of a thaw and this, the first in the log counts.
    async fn continue_sagas(&self, xids: &[Xid], note: &OperatorNote) -> Result<(), ApiError> {
        let actions = match xids {
            [first, .., last] if xids.len() > AUDITED_SINGLY => {
                vec![format!("continued {} sagas from {first} to {last}", xids.len())]
            }
            _ => xids.iter().map(|xid| format!("continued {xid}")).collect(),
        };
        let audit = |action| self.request(protocol::Request::Audit { note: note.clone(), action, fact: None });
        try_join_all(actions.into_iter().map(audit).collect::<Vec<_>>()).await?;
        let incarnation = self.group.read(|ledger, _| ledger.incarnation());
        let resume =
            |xid| self.request(protocol::Request::Note { xid, notes: vec![(1, StepNote::Continued { incarnation })] });
        for part in xids.chunks(CONTINUED_AT_ONCE) {
            try_join_all(part.iter().copied().map(resume).collect::<Vec<_>>()).await?;
        }
        Ok(())
    }

    /// The groups are missing until all tables are read. The survey's errors are all that the close has to write off.
    async fn scan(&self) -> Result<(Survey, Option<Groups>), ApiError> {
        let mut scan = self.scan.lock().await;
        let (mut survey, _) = self.survey().await?;
        let is_done = scan.advance(&self.group, &mut survey).await;
        let is_done = is_done.map_err(|error| ApiError::Invalid(format!("{error}: repeat the command")))?;
        let groups = is_done.then(|| scan.groups(&self.group, &survey));
        for (name, _) in self.settings().resources.iter().filter(|(_, it)| ResourceKind::parse(it).calls_web_service())
        {
            survey
                .gaps
                .insert(name.clone(), "a web service lists no records: look at its calls since the backup, and undo those of lost sagas by hand".to_owned());
        }
        Ok((with_gaps(survey), groups))
    }

    /// Closing lets evidence expire. Returns what the audit adds.
    pub(super) async fn check_close(&self, written_off: &[String], complete: &[String]) -> Result<String, ApiError> {
        let refuse = |what: String| ApiError::Invalid(format!("{what}: run `verdict restore finish`"));
        let (survey, groups) = self.scan().await?;
        let mut summary = String::new();
        let mut accepted = 0;
        if let Some(xid) = survey.frozen.keys().next() {
            return Err(RestoreError::StillFrozen(*xid).into());
        }
        for (name, error) in &survey.errors {
            if !written_off.iter().any(|other| other == name.as_str()) {
                let text = format!("{name} cannot be fenced and read ({error}): repair it, or add --write-off {name}");
                return Err(ApiError::Invalid(text));
            }
            summary += &format!(", wrote off {name}");
        }
        for (held, xids) in groups.ok_or_else(|| refuse("the branch tables are not read yet".to_owned()))? {
            if !held.may_be_complete() || !complete.contains(&held.to_string()) {
                return Err(refuse(format!(
                    "the backup lacks {}, which has left {held} and may be unfinished",
                    xids[0]
                )));
            }
            accepted += xids.len();
        }
        summary.extend((accepted > 0).then(|| format!(", took {accepted} transactions as complete")));
        Ok(summary)
    }
}
