//! Branches that the client drives: when they may be committed and rolled back. The nodes are fake.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tonic::{Code, Status};
use verdict_client::{
    BranchId, CallError, Enlisted, LocalBranch, NotAnswered, Outcome, Reason, RefusalCode, Settled, Settlement,
    Transaction, Verdict, Voted,
};
use verdict_proto::v1::{self, branch_instruction::Instruction, error_detail::Code as Detail};

use crate::common::cluster::{Answer, Call, Node, fails, options, pace_clock};

const COMMITTED: Answer = Answer::Outcome(v1::Outcome::Committed);
const ABORTED: Answer = Answer::Outcome(v1::Outcome::Aborted);

/// A local branch that votes as the test chooses, and records the requests.
#[derive(Debug, Default)]
struct Session {
    votes: Mutex<Vec<Result<Voted, NotAnswered>>>,
    /// How many more attempts to settle fail.
    settle_failures: Mutex<u32>,
    requests: Mutex<Vec<Request>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Request {
    Prepare,
    Abandon,
    Settle(Outcome),
}

const COMMIT: Request = Request::Settle(Outcome::Committed);
const ROLLBACK: Request = Request::Settle(Outcome::Aborted);

impl Session {
    fn voting(vote: Result<Voted, NotAnswered>) -> Arc<Self> {
        Arc::new(Self { votes: Mutex::new(vec![vote]), ..Self::default() })
    }

    fn prepared() -> Arc<Self> {
        Self::voting(Ok(Voted::PREPARED))
    }

    fn requests(&self) -> Vec<Request> {
        self.requests.lock().unwrap().clone()
    }
}

#[tonic::async_trait]
impl LocalBranch for Session {
    async fn prepare(&self, _: BranchId) -> Result<Voted, NotAnswered> {
        self.requests.lock().unwrap().push(Request::Prepare);
        self.votes.lock().unwrap().pop().expect("each branch prepares only once")
    }

    async fn abandon(&self, _: BranchId) -> bool {
        self.requests.lock().unwrap().push(Request::Abandon);
        true
    }

    async fn settle(&self, _: BranchId, outcome: Outcome) -> Result<Settled, NotAnswered> {
        self.requests.lock().unwrap().push(Request::Settle(outcome));
        let mut failures = self.settle_failures.lock().unwrap();
        if *failures > 0 {
            *failures -= 1;
            return Err(NotAnswered::unavailable("the connection broke"));
        }
        Ok(Settled::DONE)
    }
}

/// A transaction whose branches are these sessions, numbered from 1.
fn transaction(node: &Node, sessions: &[&Arc<Session>]) -> Transaction {
    let options = verdict_client::Options { deadline: Duration::from_millis(600), ..options(&[node.address]) };
    let mut transaction = Verdict::new(options).unwrap().transaction();
    for session in sessions {
        let branch = transaction.add("wallet".try_into().unwrap(), "3.00".into()).unwrap();
        transaction.drive_locally(branch.number, Arc::clone(session) as _).unwrap();
    }
    transaction
}

/// A node that answers calls with COMMITTED unless `answers` returns something else.
fn node(answers: impl Fn(&Call) -> Option<Answer> + Send + Sync + 'static) -> Node {
    Node::answering(move |_, call| answers(call).unwrap_or(COMMITTED))
}

/// Waits for the report of settled branches, which the client sends in the background.
async fn reported(node: &Node) -> BTreeMap<u32, v1::Settlement> {
    let settled = |call: &Call| match call {
        Call::ReportSettled(settled) => Some(settled.iter().copied().collect()),
        _ => None,
    };
    node.called(settled).await
}

#[tokio::test(start_paused = true)]
async fn commit_prepares_settles_and_reports_branches() {
    pace_clock();
    let node = node(|_| None);
    let (first, second) = (Session::prepared(), Session::prepared());
    let transaction = transaction(&node, &[&first, &second]);
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Committed);
    assert_eq!([first.requests(), second.requests()], [[Request::Prepare, COMMIT], [Request::Prepare, COMMIT]]);
    assert_eq!(reported(&node).await, [(1, v1::Settlement::Done), (2, v1::Settlement::Done)].into());
    assert_eq!(node.calls()[0], Call::Commit(vec![(1, v1::Vote::Prepared), (2, v1::Vote::Prepared)]));
    // A repeated commit does not prepare or settle them again.
    assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Committed);
    assert_eq!(first.requests().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn branches_of_an_aborted_transaction_are_rolled_back() {
    pace_clock();
    let node = node(|call| matches!(call, Call::Commit(_)).then_some(ABORTED));
    let (first, second) = (Session::prepared(), Session::prepared());
    assert_eq!(transaction(&node, &[&first, &second]).commit().await.unwrap().outcome, Outcome::Aborted);
    assert_eq!([first.requests(), second.requests()], [[Request::Prepare, ROLLBACK], [Request::Prepare, ROLLBACK]]);
}

#[tokio::test(start_paused = true)]
async fn branches_stay_prepared_while_the_outcome_is_unknown() {
    pace_clock();
    let unknown_outcomes: [fn() -> Answer; 4] = [
        || Answer::Hangs,
        || Answer::Fails(Status::unavailable("the connection was reset")),
        || fails(Code::Unavailable, Detail::Interrupted, None, 0),
        || fails(Code::Unavailable, Detail::NotLeader, None, 0),
    ];
    for unknown_outcome in unknown_outcomes {
        let is_up = Arc::new(AtomicBool::new(false));
        let now = Arc::clone(&is_up);
        let node = node(move |_| (!now.load(Ordering::SeqCst)).then(unknown_outcome));
        let session = Session::prepared();
        let transaction = transaction(&node, &[&session]);
        assert!(matches!(transaction.commit().await.unwrap_err(), CallError::Unknown { .. }));
        assert_eq!(session.requests(), [Request::Prepare]);
        assert!(
            node.calls().iter().all(|call| matches!(call, Call::Commit(_))),
            "there is no rollback: {:?}",
            node.calls()
        );
        is_up.store(true, Ordering::SeqCst);
        assert_eq!(transaction.commit().await.unwrap().outcome, Outcome::Committed);
        assert_eq!(session.requests(), [Request::Prepare, COMMIT]);
    }
}

/// All errors with which the cluster refuses a Commit.
const REFUSALS: [(Code, Detail, RefusalCode); 8] = [
    (Code::FailedPrecondition, Detail::Fenced, RefusalCode::Fenced),
    (Code::FailedPrecondition, Detail::Skewed, RefusalCode::Skewed),
    (Code::ResourceExhausted, Detail::Overloaded, RefusalCode::Overloaded),
    (Code::FailedPrecondition, Detail::Closed, RefusalCode::Closed),
    (Code::FailedPrecondition, Detail::Mismatch, RefusalCode::Mismatch),
    (Code::OutOfRange, Detail::Expired, RefusalCode::Expired),
    (Code::InvalidArgument, Detail::Invalid, RefusalCode::Invalid),
    (Code::PermissionDenied, Detail::Forbidden, RefusalCode::Forbidden),
];

#[tokio::test(start_paused = true)]
async fn after_a_refused_commit_branches_are_rolled_back_once_the_abort_is_recorded() {
    pace_clock();
    for (code, detail, refusal) in REFUSALS {
        let session = Session::prepared();
        let seen = Arc::clone(&session);
        let is_early = Arc::new(AtomicBool::new(false));
        let settled_early = Arc::clone(&is_early);
        let node = node(move |call| match call {
            Call::Commit(_) => Some(fails(code, detail, None, 0)),
            Call::Rollback => {
                settled_early.store(seen.requests() != [Request::Prepare], Ordering::SeqCst);
                Some(ABORTED)
            }
            _ => None,
        });
        let refused = transaction(&node, &[&session]).commit().await.unwrap_err();
        assert_eq!(refused.code(), Some(refusal));
        assert_eq!(session.requests(), [Request::Prepare, ROLLBACK], "{detail:?}");
        assert!(!is_early.load(Ordering::SeqCst), "{detail:?}: settled before ABORTED was recorded");
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_refused_commit_branches_stay_prepared_until_an_outcome_is_recorded() {
    pace_clock();
    for (code, detail, _) in REFUSALS {
        let session = Session::prepared();
        let node = node(move |call| match call {
            Call::Commit(_) => Some(fails(code, detail, None, 0)),
            _ => Some(Answer::Fails(Status::unavailable("the cluster is unreachable"))),
        });
        transaction(&node, &[&session]).commit().await.unwrap_err();
        assert_eq!(session.requests(), [Request::Prepare], "{detail:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn if_another_list_of_branches_was_committed_each_branch_gets_its_own_instruction() {
    pace_clock();
    let sessions = [Session::prepared(), Session::prepared(), Session::prepared()];
    let node = node(|call| match call {
        Call::Commit(_) => Some(fails(Code::FailedPrecondition, Detail::Mismatch, None, 0)),
        Call::Inquire(number) => {
            let instruction = [Instruction::Commit, Instruction::Rollback, Instruction::Wait][*number as usize - 1];
            let stamp = Some(v1::Stamp { cluster: vec![7; 16].into(), incarnation: 1, term: 1, horizon_ms: 0 });
            Some(Answer::Instruction(v1::BranchInstruction {
                instruction: instruction.into(),
                retry_after_ms: 0,
                stamp,
            }))
        }
        _ => None,
    });
    let [first, second, third] = &sessions;
    let refused = transaction(&node, &[first, second, third]).commit().await.unwrap_err();
    assert_eq!(refused.code(), Some(RefusalCode::Mismatch));
    assert_eq!(first.requests(), [Request::Prepare, COMMIT]);
    assert_eq!(second.requests(), [Request::Prepare, ROLLBACK]);
    assert_eq!(third.requests(), [Request::Prepare], "it is still in doubt");
}

#[tokio::test(start_paused = true)]
async fn rollback_rolls_back_unprepared_branches_even_without_an_answer() {
    pace_clock();
    for answer in [ABORTED, Answer::Hangs] {
        let session = Session::prepared();
        let node = node(move |call| Some(if *call == Call::Rollback { answer.clone() } else { ABORTED }));
        let transaction = transaction(&node, &[&session]);
        drop(transaction.rollback("changed its mind").await);
        assert_eq!(session.requests(), [Request::Abandon]);
        drop(transaction.commit().await);
        let last_call = node.calls().pop();
        assert_eq!(last_call, Some(Call::Commit(vec![(1, v1::Vote::Refused)])), "it cannot be committed any more");
    }
}

#[tokio::test(start_paused = true)]
async fn prepared_branches_are_rolled_back_only_after_a_recorded_outcome() {
    pace_clock();
    let session = Session::prepared();
    let node = node(|_| Some(Answer::Hangs));
    let transaction = transaction(&node, &[&session]);
    transaction.commit().await.unwrap_err();
    transaction.rollback("no answer").await.unwrap_err();
    assert_eq!(session.requests(), [Request::Prepare]);
}

#[tokio::test(start_paused = true)]
async fn a_branch_whose_vote_was_lost_counts_as_refused_and_is_rolled_back() {
    pace_clock();
    let lost = Session::voting(Err(NotAnswered::unavailable("the connection broke at PREPARE")));
    let refused = Session::voting(Ok(Voted::refused(Reason::refused("no money", "42", false))));
    let reader = Session::voting(Ok(Voted::READ_ONLY));
    let node = node(|call| matches!(call, Call::Commit(_)).then_some(ABORTED));
    _ = transaction(&node, &[&lost, &refused, &reader]).commit().await.unwrap();
    let votes = [(1, v1::Vote::Refused), (2, v1::Vote::Refused), (3, v1::Vote::ReadOnly)];
    assert_eq!(node.calls()[0], Call::Commit(votes.to_vec()));
    assert_eq!(lost.requests(), [Request::Prepare, ROLLBACK]);
    assert_eq!(
        [refused.requests(), reader.requests()],
        [[Request::Prepare], [Request::Prepare]],
        "they have already ended"
    );
    assert_eq!(reported(&node).await, [(1, v1::Settlement::Done)].into());
}

#[tokio::test(start_paused = true)]
async fn a_branch_whose_vote_was_lost_commits_only_if_the_cluster_says_so() {
    pace_clock();
    for (instruction, expected) in [(Instruction::Commit, COMMIT), (Instruction::Rollback, ROLLBACK)] {
        let lost = Session::voting(Err(NotAnswered::unavailable("the connection broke at PREPARE")));
        let node = node(move |call| {
            let stamp = Some(v1::Stamp { cluster: vec![7; 16].into(), incarnation: 1, term: 1, horizon_ms: 0 });
            let instruction = v1::BranchInstruction { instruction: instruction.into(), retry_after_ms: 0, stamp };
            matches!(call, Call::Inquire(1)).then_some(Answer::Instruction(instruction))
        });
        // As if another client had committed the same list of branches.
        assert_eq!(transaction(&node, &[&lost]).commit().await.unwrap().outcome, Outcome::Committed);
        assert_eq!(lost.requests(), [Request::Prepare, expected]);
    }
}

#[tokio::test(start_paused = true)]
async fn settling_is_retried_and_then_left_to_the_cluster() {
    pace_clock();
    let (slow, gone) = (Session::prepared(), Session::prepared());
    *slow.settle_failures.lock().unwrap() = 2;
    *gone.settle_failures.lock().unwrap() = u32::MAX;
    let node = node(|_| None);
    assert_eq!(transaction(&node, &[&slow, &gone]).commit().await.unwrap().outcome, Outcome::Committed);
    assert_eq!(slow.requests(), [Request::Prepare, COMMIT, COMMIT, COMMIT]);
    assert!(gone.requests().len() > 3, "{:?}", gone.requests());
    assert_eq!(reported(&node).await, [(1, v1::Settlement::Done)].into(), "only the settled branch");
}

#[tokio::test(start_paused = true)]
async fn only_added_branches_can_be_driven_or_get_a_vote() {
    pace_clock();
    let node = node(|_| None);
    let mut transaction = transaction(&node, &[]);
    let unknown = Some(RefusalCode::UnknownBranch);
    assert_eq!(transaction.drive_locally(3, Session::prepared()).unwrap_err().code(), unknown);
    assert_eq!(transaction.set_vote(3, Voted::PREPARED).unwrap_err().code(), unknown);
    let enlisted: Enlisted = transaction.enlist("wallet".try_into().unwrap(), "3.00".into()).await.unwrap();
    transaction.set_vote(enlisted.branch.number, Voted::PREPARED).unwrap();
    _ = transaction.commit().await.unwrap();
    assert_eq!(node.calls()[1], Call::Commit(vec![(1, v1::Vote::Prepared)]));
    let verdict = Verdict::new(options(&[node.address])).unwrap();
    verdict.report_settled(transaction.xid(), vec![(enlisted, Settlement::HeuristicMixed)]).await.unwrap();
    assert_eq!(reported(&node).await, [(1, v1::Settlement::HeuristicMixed)].into());
}
