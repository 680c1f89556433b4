/* Verdict's commit protocol for one transaction, in Promela. check.py checks it with Spin.
 * docs/why-a-crash-does-not-block.md states its limits, and leads from each part to the code.
 *
 * How to read Promela: `if` takes any option (`::`) whose first condition holds, and waits if there is none. `do`
 * repeats that. `atomic` makes one step of several. Spin tries every choice, and every order of the processes' steps.
 * The code under each `#ifdef WRONG_...` is a mistake that the check must find. Skip it when you first read this. */

mtype = {
    UNKNOWN, VOTING, DELEGATED, DECIDED, ENDED,     /* states of the transaction */
    COMMITTED, ABORTED,                             /* outcomes, and states of a branch */
    PREPARED, DELETED, DOWN,                        /* further states of a branch */
    PREPARE, COMMIT, ROLLBACK, ONE_PHASE, FENCE,    /* calls to a branch */
    YES, NO, SETTLED, HAS_COMMITTED, IS_FENCED,     /* its replies, which the leader proposes as commands */
    LIST, ABORT, PRESUME_ABORT                      /* the other commands */
}
#define NONE 0                                      /* Every variable starts as NONE, or false. */
#define LAST 2                                      /* Branches 0 and 1 vote. Branch 2 is the last resource, */
bool has_last;                                      /* if the client names one. */

/* The ledger. Raft gives all nodes the same entries in the same order, so one copy stands for all of them. */
mtype state = UNKNOWN, outcome, vote[3];
bool unsettled[3];
bool is_old;                                        /* The horizon has passed the time in the xid. */
#define is_open (state == VOTING || state == DELEGATED || state == DECIDED)
#define is_new (state == UNKNOWN && !is_old)
#define is_expired (state == UNKNOWN && is_old)     /* It may have had an outcome that is forgotten. */

bool is_driving;                                    /* The leader has timers and calls for the transaction. */
mtype record[3];                                    /* What each participant has on disk. */
bool any_committed, any_aborted, promised[3];       /* What has ever happened, for the properties at the end. */

/* The network is a set of messages for each branch. Those about the whole transaction are in the set of branch 0.
 * While faults last, a message stays in its set, so it can arrive at any later time, many times, or never.
 * That includes the calls and proposals of every deposed leader, and the replies in its memory.
 * Afterwards a message arrives once, and the leader makes one call at a time to each branch. */
int network[3];
bool faults_ended;
#define sent(message, b) (network[b] & (1 << message))
#define may_call (!faults_ended || network[b] == 0)
inline send(message, b) { network[b] = network[b] | (1 << message) }
inline receive(message) { sent(message, b); network[b] = (faults_ended -> network[b] ^ (1 << message) : network[b]) }

inline note(result) {
    any_committed = any_committed || result == COMMITTED;
    any_aborted = any_aborted || result == ABORTED
}
inline decide(result) { state = DECIDED; outcome = result; is_driving = true; note(result) }
inline finish(result) { record[b] = result; note(result) }

/* The log. To receive a command is to append it to a majority and to apply it. Nothing else decides, and a command
 * that comes too late has no effect (`else`). `active [3]` starts a copy of the process for each branch b. */
active [3] proctype Log() {
    byte b = _pid % 3;
    do :: atomic {
        if
        :: receive(LIST);
           if
           :: is_new -> state = VOTING; is_driving = true;
                        unsettled[0] = true; unsettled[1] = true; unsettled[LAST] = has_last
#ifdef WRONG_EXPIRED_BEGINS_AGAIN
           :: is_expired -> state = VOTING
#endif
           :: else
           fi
        :: receive(YES); if :: state == VOTING && vote[b] == NONE -> vote[b] = YES :: else fi
        :: receive(NO); if :: state == VOTING -> vote[b] = NO; unsettled[b] = false :: else fi
        :: receive(ABORT);
           if
           :: state == VOTING || is_new -> decide(ABORTED)
#ifdef WRONG_ABORT_AFTER_DELEGATION
           :: state == DELEGATED -> decide(ABORTED)
#endif
           :: else
           fi
        :: receive(PRESUME_ABORT); if :: is_new -> decide(ABORTED) :: else fi    /* It races with a late LIST. */
        :: receive(HAS_COMMITTED); if :: state == DELEGATED -> unsettled[b] = false; decide(COMMITTED) :: else fi
        :: receive(IS_FENCED); if :: state == DELEGATED -> unsettled[b] = false; decide(ABORTED) :: else fi
        :: receive(SETTLED); if :: state == DECIDED -> unsettled[b] = false :: else fi
        fi;
        if                                          /* There is no command to commit: the last vote decides. */
        :: state == VOTING && (vote[0] == NO || vote[1] == NO) -> decide(ABORTED)
        :: state == VOTING && vote[0] == YES && vote[1] == YES && !has_last -> decide(COMMITTED)
        :: state == VOTING && vote[0] == YES && vote[1] == YES && has_last -> state = DELEGATED
#ifdef WRONG_ONE_VOTE_COMMITS
        :: state == VOTING && vote[0] == YES && !has_last -> decide(COMMITTED)
#endif
        :: else
        fi;
        if :: state == DECIDED && !unsettled[0] && !unsettled[1] && !unsettled[LAST] -> state = ENDED :: else fi
    } od
}

/* The leader's calls to a branch. They follow from the ledger, and are repeated until the ledger has the reply. */
#define drives(phase) (is_driving && state == phase)
active [3] proctype Leader() {
    byte b = _pid % 3;
    do
    :: atomic { may_call && drives(VOTING) && b != LAST && vote[b] == NONE -> send(PREPARE, b) }
    :: atomic { may_call && drives(DELEGATED) && b == LAST -> send(ONE_PHASE, b) }
    :: atomic { may_call && drives(DECIDED) && unsettled[b] && outcome == COMMITTED -> send(COMMIT, b) }
    :: atomic { may_call && drives(DECIDED) && unsettled[b] && outcome == ABORTED -> send(ROLLBACK, b) }
#ifdef WRONG_COMMIT_BEFORE_LOG
    :: atomic { drives(VOTING) && sent(YES, 0) && sent(YES, 1) && !has_last -> send(COMMIT, b) }
#endif
    od
}

/* A participant. Its record makes a late or repeated call harmless. */
active [3] proctype Branch() {
    byte b = _pid % 3;
    do
    :: atomic { receive(PREPARE);
        if
        :: record[b] == NONE -> record[b] = PREPARED; promised[b] = true; send(YES, b)
        :: record[b] == NONE -> finish(ABORTED); send(NO, b)
        :: record[b] == NONE -> record[b] = DOWN; break         /* It fails without a vote, and never returns. */
        :: record[b] == PREPARED || record[b] == COMMITTED -> send(YES, b)
        :: record[b] == ABORTED || record[b] == DELETED -> send(NO, b)
        fi }
    :: atomic { receive(COMMIT); if :: record[b] == PREPARED -> finish(COMMITTED) :: else fi; send(SETTLED, b) }
    :: atomic { receive(ROLLBACK);                              /* Without a record, this leaves a tombstone. */
        if :: record[b] == PREPARED || record[b] == NONE -> finish(ABORTED) :: else fi; send(SETTLED, b) }
    :: atomic {                                                 /* The last resource commits, or never will. */
        if
        :: receive(ONE_PHASE);
           if
           :: record[b] == NONE -> promised[b] = true; finish(COMMITTED)
           :: record[b] == NONE -> finish(ABORTED)
           :: else
           fi
        :: receive(FENCE); if :: record[b] == NONE -> finish(ABORTED) :: else fi
        fi;
        if :: record[b] == COMMITTED -> send(HAS_COMMITTED, b) :: else -> send(IS_FENCED, b) fi }
    od
}

/* The leader's answers to a branch in doubt, except WAIT, which changes nothing. An inquiry can arrive late too. */
#define inquires (may_call && (record[b] == PREPARED || (promised[b] && !faults_ended)))
#define must_commit (outcome == COMMITTED && vote[b] == YES)
active [2] proctype Inquiry() {
    byte b = _pid % 3;
    do
    :: atomic { inquires && must_commit -> send(COMMIT, b) }
    :: atomic { inquires && ((outcome != NONE && !must_commit) || is_expired) -> send(ROLLBACK, b) }
    :: atomic { inquires && is_new -> send(PRESUME_ABORT, 0) }
#ifdef WRONG_PRESUME_WITHOUT_LOG
    :: atomic { inquires && is_new -> send(ROLLBACK, b) }
#endif
    od
}

/* The leader's timer. There are no clocks: the deadline, like an inquiry's grace period, can pass at any moment. */
active proctype Deadline() {
    do
    :: atomic { drives(VOTING) && !sent(ABORT, 0) -> send(ABORT, 0) }
    :: atomic { drives(DELEGATED) && !sent(FENCE, LAST) -> send(FENCE, LAST) }
    od
}

/* The client. A message may arrive late or never, so sending all at once covers a client that is slow, retries or dies.
 * Votes that are sent with Commit have the effect of YES and NO directly after LIST. */
active proctype Client() {
    atomic {
        if :: has_last = true :: has_last = false fi;
        send(PREPARE, 0); send(PREPARE, 1);         /* Branches can be prepared before the log has the list. */
        send(LIST, 0);                              /* The client calls Commit. */
        send(ABORT, 0)                              /* The client calls Rollback. */
    }
}

/* Events that can happen any number of times, but on which progress must not depend. */
#define may_delete(b) (is_old && !unsettled[b] && record[b] != PREPARED && record[b] != DOWN)
active proctype Environment() {
    sent(LIST, 0);                                  /* It waits for the client. */
    do
#ifdef WRONG_WAIT_FOR_FORMER_LEADER
    :: is_driving = state == DELEGATED || state == DECIDED
#else
    :: is_driving = is_open                         /* A new leader has only the ledger. The old one never returns. */
#endif
    :: is_old = true                                /* Time passes, and then the ledger forgets an ended transaction. */
    :: atomic { is_old && state == ENDED -> state = UNKNOWN; outcome = NONE; vote[0] = NONE; vote[1] = NONE }
    :: atomic { may_delete(0) -> record[0] = DELETED }          /* The participant's horizon passes the xid. */
    :: atomic { may_delete(1) -> record[1] = DELETED }
    :: atomic { may_delete(LAST) -> record[LAST] = DELETED }
    :: atomic { faults_ended = true;                /* The last fault loses every message that is on its way. */
                network[0] = 0; network[1] = 0; network[LAST] = 0; break }
    od;
    do :: faults_ended od                           /* With fairness, Spin overlooks a run in which nothing moves. */
}

/* The properties. [] means "always", <> "eventually", and -> "implies". */
#define in_doubt (record[0] == PREPARED || record[1] == PREPARED)
#define awaits_failed_branch (state == DECIDED && (record[0] == DOWN || record[1] == DOWN))

/* All decisions of the ledger and all results of branches are the same. */
ltl agreement { [] !(any_committed && any_aborted) }
/* Nothing commits unless both branches have prepared, and the last resource has committed. */
ltl validity { [] (any_committed -> (promised[0] && promised[1] && (promised[LAST] || !has_last))) }
/* No message begins a decided transaction again, even when its outcome is forgotten. */
ltl finality { [] (outcome != NONE -> [] (state != VOTING && state != DELEGATED)) }
/* If the faults end, no branch stays prepared, and the transaction ends or waits only for a branch that is down. */
ltl termination { (<> faults_ended) -> <> [] (!in_doubt && (!is_open || awaits_failed_branch)) }
