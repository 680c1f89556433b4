package dev.verdict;

import dev.verdict.v1.BeginRequest;
import dev.verdict.v1.Branch;
import dev.verdict.v1.CommitRequest;
import dev.verdict.v1.RollbackRequest;
import dev.verdict.v1.TransactionsGrpc;
import java.time.Duration;
import java.util.UUID;

/** A two-phase commit of participants. One thread uses it at a time. {@link #close} never commits. */
public final class Transaction implements AutoCloseable {
    /** Higher numbers belong to services that enlist themselves. */
    private static final int MAX_BRANCHES = 255;
    private static final long DEFAULT_VOTE_TIMEOUT_MS = 10_000;

    private final Holds holds;
    private final Calls calls;
    private final CommitRequest.Builder request = CommitRequest.newBuilder();
    private HeldXid hold;
    private UUID xid;
    /** The xid is from before the client's first reply, and can be replaced because no other code has it. */
    private boolean isUndated;
    private boolean begun;
    private boolean commitSent;
    private String rollbackReason;
    private Result decided;

    Transaction(Calls calls, Holds holds) {
        this.holds = holds;
        this.calls = calls;
        isUndated = calls.router.xidClock.mustAsk();
        makeXid();
    }

    private void makeXid() {
        hold = new HeldXid(calls, holds);
        xid = hold.xid();
        request.setXid(Xids.toBytes(xid));
    }

    private void dateXid() {
        if (isUndated && rollbackReason == null) {
            calls.router.xidClock.askOnce(calls);
            if (calls.router.xidClock.hasOffer()) {
                makeXid();
            }
        }
        isUndated = false;
    }

    /** Returns false if the xid is frozen, so that nothing has begun. */
    boolean begin(String key, Duration timeout) {
        isUndated = false;
        BeginRequest begin = BeginRequest.newBuilder().setXid(request.getXid()).setKey(key)
                .setTimeoutMs(Calls.millis(timeout)).setSendsHolds(hold.coverKey()).build();
        try {
            Result found = new Result(calls.call(TransactionsGrpc.getBeginMethod(), begin, xid));
            if (!found.xid().equals(xid)) {
                throw new KeyInUseException(found);
            }
            begun = !calls.ownXids.isAborted(xid);
            return begun;
        } catch (UnknownOutcomeException e) {
            abandonBegin();
            throw e;
        } finally {
            if (!begun) {
                hold.close();
            }
        }
    }

    /** A node may have the Begin, and nobody gets this object. If the rollback is lost, silence frees the key. */
    private void abandonBegin() {
        if (calls.channels.hasConnected()) {
            calls.sendOnce(TransactionsGrpc.getRollbackMethod(), RollbackRequest.newBuilder()
                    .setXid(request.getXid()).setReason("its client gave up waiting for Begin").build());
        }
    }

    /** The id. */
    public UUID xid() {
        dateXid();
        // The caller may prepare a branch with it. Participants learn it only when the cluster has the Commit.
        hold.start();
        return xid;
    }

    /** How long the participants may take to vote. By default the cluster decides. */
    public Transaction voteTimeout(Duration time) {
        requireOpen();
        request.setVoteTimeoutMs(Calls.millis(time));
        return this;
    }

    /** Adds a branch, and returns its number. The participant gets the payload. */
    public int add(String resource, Payload payload) {
        requireOpen();
        int number = request.getBranchesCount() + 1;
        if (number > MAX_BRANCHES) {
            throw new IllegalStateException("a transaction has at most " + MAX_BRANCHES + " branches of its own");
        }
        request.addBranches(Branch.newBuilder().setNumber(number).setResource(resource).setPayload(payload.data));
        return number;
    }

    /** Adds a branch with a text. */
    public int add(String resource, String payload) {
        return add(resource, Payload.of(payload));
    }

    private void requireOpen() {
        if (commitSent || rollbackReason != null) {
            throw new IllegalStateException("commit or rollback was requested: use a new transaction");
        }
    }

    /**
     * Commits in all participants or in none. It returns only if the transaction has committed.
     *
     * @throws AbortedException with the reason
     * @throws UnknownOutcomeException if no node has answered. Call this again to get the outcome of the first call.
     */
    public Result commit() {
        dateXid();
        if (decided == null && rollbackReason != null) {
            // A rollback counts even if it had no answer.
            rollback(rollbackReason);
        }
        if (decided == null) {
            long timeoutMs = request.getVoteTimeoutMs();
            Duration voting = Duration.ofMillis(timeoutMs == 0 ? DEFAULT_VOTE_TIMEOUT_MS : timeoutMs);
            boolean isFirst = !commitSent;
            commitSent = true;
            try {
                decided = new Result(calls.call(TransactionsGrpc.getCommitMethod(), request.build(), xid,
                        calls.deadline.plus(voting), voting, Calls::hasOutcome));
            } catch (RefusedException e) {
                // After a refusal, close frees the key.
                commitSent = !isFirst;
                throw e;
            }
        }
        hold.close();
        return decided.requireCommitted();
    }

    /** Aborts the transaction, unless it has committed. The result shows which. */
    public Result rollback(String reason) {
        isUndated = false;
        if (decided == null) {
            hold.close();
            rollbackReason = reason;
            decided = new Result(calls.rollback(xid, reason));
        }
        return decided;
    }

    /** Rolls back, unless a commit is under way or has ended. That frees the key. */
    @Override
    public void close() {
        hold.close();
        if (decided == null && !commitSent) {
            rollbackReason = rollbackReason == null ? "closed without a commit" : rollbackReason;
            if (begun) {
                rollback(rollbackReason);
            }
        }
    }
}
