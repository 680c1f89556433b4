package dev.verdict.jta;

import com.google.protobuf.ByteString;
import dev.verdict.jta.internal.db.KeptWrites;
import dev.verdict.jta.internal.xa.BranchXid;
import dev.verdict.jta.internal.xa.XaErrors;
import dev.verdict.v1.Branch;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.TransactionStatus;
import dev.verdict.v1.Vote;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.locks.Lock;
import java.util.concurrent.locks.ReentrantLock;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;

/** One branch of a transaction: the XA calls, and what their results mean. One thread calls it at a time. */
final class XaBranch {
    private static final Logger LOG = System.getLogger(XaBranch.class.getName());
    /** The resource's own timeout must not end a branch before the transaction's does. */
    private static final int TIMEOUT_MARGIN_SECONDS = 120;

    private enum Phase { NEW, ACTIVE, SUSPENDED, IDLE, MAY_BE_PREPARED, FINISHED }

    final BranchXid xid;
    final NamedResource resource;
    /** Two threads may run the first statement of a connection. */
    final Lock starting = new ReentrantLock();
    private volatile Phase phase = Phase.NEW;
    private final AtomicBoolean isReleased = new AtomicBoolean();
    /** False after an error that leaves the state of the connection unknown. */
    private volatile boolean isReusable = true;
    private Branch vote;
    private Exception refusal;
    private Settlement settlement = Settlement.SETTLEMENT_UNSPECIFIED;
    private boolean isForgotten;
    private boolean needsForget;
    private boolean isDoubtful;
    private long preparedAt;
    private boolean allowsPresumption;
    private volatile String damage;

    XaBranch(BranchXid xid, NamedResource resource) {
        this.xid = xid;
        this.resource = resource;
    }

    void start(long timeoutSeconds) throws XAException {
        isReusable = false;
        if (resource.recovery != null) {
            // Artemis counts in milliseconds, as an int.
            long seconds = Math.min(timeoutSeconds + TIMEOUT_MARGIN_SECONDS, Integer.MAX_VALUE / 1000);
            resource.setTransactionTimeout((int) seconds);
        }
        resource.start(xid, XAResource.TMNOFLAGS);
        phase = Phase.ACTIVE;
        isReusable = true;
    }

    /** False for a connection that has run no statement. */
    boolean hasStarted() {
        return phase != Phase.NEW;
    }

    /** Whether the resource still works for this branch, or can be resumed. */
    boolean isOpen() {
        return phase == Phase.ACTIVE || phase == Phase.SUSPENDED;
    }

    void resume() throws XAException {
        if (phase == Phase.SUSPENDED) {
            resource.start(xid, XAResource.TMRESUME);
            phase = Phase.ACTIVE;
        }
    }

    void end(int flags) throws XAException {
        if (isOpen()) {
            phase = Phase.IDLE;
            resource.end(xid, flags);
            phase = flags == XAResource.TMSUSPEND ? Phase.SUSPENDED : Phase.IDLE;
        }
    }

    /** The branch is not prepared, and stays open until the outcome. */
    void voteReadOnly() {
        vote = newVote().setVote(Vote.READ_ONLY).build();
    }

    /** Commits after {@link #voteReadOnly}. A failure loses only notifications, and cannot change the outcome. */
    void commitReadOnly() {
        try {
            end(XAResource.TMSUCCESS);
            commitOnePhase();
        } catch (XAException | RuntimeException error) {
            LOG.log(Level.WARNING, "could not commit " + xid + ", which only read: " + XaErrors.describe(error));
        }
    }

    private Branch.Builder newVote() {
        return Branch.newBuilder().setNumber(xid.number()).setResource(xid.resource());
    }

    /** In a called service, before {@link #prepare}: the leader is to settle the branch. */
    void forgetAfterPrepare() {
        isForgotten = true;
        resource.detachAtPrepare();
    }

    /** Gives back the connection of a forgotten branch. If the session still has the branch, it is closed. */
    void leaveToCluster() {
        phase = Phase.FINISHED;
        isReusable = resource.reuseAfterDetach();
        release();
    }

    /** Sets the vote. */
    void prepare() {
        Branch.Builder next = newVote();
        try {
            next.setPayload(ByteString.copyFromUtf8(resource.payload()));
            phase = Phase.MAY_BE_PREPARED;
            int answer = resource.prepare(xid);
            preparedAt = System.nanoTime();
            if (resource.recovery == null) {
                next.setPayload(ByteString.copyFromUtf8(resource.payload()));
            }
            if (answer == XAResource.XA_RDONLY) {
                phase = resource.staysOpen() ? Phase.IDLE : Phase.FINISHED;
            } else if (answer != XAResource.XA_OK) {
                throw XaErrors.create(XAException.XAER_PROTO, "prepare returned " + answer, null);
            }
            next.setVote(mayBePrepared() ? Vote.PREPARED : Vote.READ_ONLY);
            next.setForgotten(isForgotten && mayBePrepared());
        } catch (XAException | RuntimeException error) {
            refusal = error;
            noteKeptWrites();
            if (XaErrors.isRolledBack(error)) {
                phase = Phase.FINISHED;
            }
            next.setVote(Vote.REFUSED).setReason(XaErrors.refusal(xid.resource(), error));
            next.setMayBePrepared(mayBePrepared());
        }
        vote = next.build();
    }

    /** After {@link #prepare}: whether it has proved read-only, and stays open until the outcome. */
    boolean isIdle() {
        return phase == Phase.IDLE;
    }

    /** Null if the branch was not asked to prepare. */
    Branch vote() {
        return vote;
    }

    Exception refusal() {
        return refusal;
    }

    boolean mayBePrepared() {
        return phase == Phase.MAY_BE_PREPARED;
    }

    void commitOnePhase() throws XAException {
        phase = Phase.FINISHED;
        isReusable = false;
        try {
            resource.commit(xid, true);
            isReusable = true;
        } catch (XAException error) {
            isReusable = XaErrors.isRolledBack(error);
            if (XaErrors.isHeuristic(error)) {
                // The cluster does not know the transaction. The caller gets the only report.
                forgetNow();
            }
            throw error;
        }
    }

    /** Commits a prepared branch that is the only one. If this returns false, it may have committed or not. */
    boolean commitAlone() {
        try {
            resource.commit(xid, false);
            phase = Phase.FINISHED;
            return true;
        } catch (XAException | RuntimeException error) {
            LOG.log(Level.DEBUG, () -> "left the commit of " + xid + " to the cluster", error);
            return false;
        }
    }

    private void forgetNow() {
        try {
            resource.forget(xid);
        } catch (XAException | RuntimeException error) {
            LOG.log(Level.WARNING, "could not forget " + xid, error);
        }
    }

    /**
     * Carries out the cluster's decision. If the result is not certain, the branch is left to the cluster.
     *
     * @param isSwept the cluster took this application for dead, and rolls back each branch that it finds
     */
    void settle(boolean commit, boolean isSwept) {
        try {
            if (commit) {
                resource.commit(xid, false);
            } else {
                resource.rollback(xid);
                noteKeptWrites();
            }
            settlement = Settlement.DONE;
        } catch (XAException | RuntimeException error) {
            if (commit && hasEvidence() && XaErrors.isUnknownBranch(error) && isCommittedByAgent()) {
                phase = Phase.FINISHED;
                return;
            }
            if (isSwept && isUsualAfterSweep(error)) {
                LOG.log(Level.DEBUG, () -> "left the rollback of " + xid + " to the cluster", error);
                return;
            }
            if (refusal == null && resource.recovery != null) {
                allowsPresumption = resource.recovery.recordFailure(xid, error, commit);
            }
            settlement = XaErrors.settlement(error, commit).orElse(Settlement.SETTLEMENT_UNSPECIFIED);
            needsForget = XaErrors.isHeuristic(error);
            String failure = "could not " + (commit ? "commit " : "roll back ") + xid;
            if (settlement == Settlement.SETTLEMENT_UNSPECIFIED) {
                isDoubtful = refusal == null && XaErrors.mayContradict(error, commit);
                String doubt = commit ? ", which may be rolled back: " : ", which may be committed: ";
                LOG.log(Level.WARNING,
                        failure + (isDoubtful ? doubt : ", the cluster will: ") + XaErrors.describe(error));
                return;
            }
            if (settlement != Settlement.DONE) {
                LOG.log(Level.ERROR, failure + ": " + settlement, error);
            }
        }
        phase = Phase.FINISHED;
    }

    /** Behind a full pooler, the cluster settles the branch before it replies. */
    void noticeSettlement(TransactionStatus decided) {
        if (Cluster.hasSettled(decided, xid.number()) && resource.acceptSettlement()) {
            settlement = Settlement.DONE;
            phase = Phase.FINISHED;
        }
    }

    /** A sweep watches a branch that was prepared long ago, and may be first to commit it. */
    private boolean isCommittedByAgent() {
        try {
            return resource.wasCommitted(xid);
        } catch (SQLException error) {
            LOG.log(Level.DEBUG, () -> "could not read the evidence of " + xid, error);
            return false;
        }
    }

    /** The branch is missing, or the agent has killed its session. A database's evidence is still read afterwards. */
    private boolean isUsualAfterSweep(Exception error) {
        return resource.recovery == null ? XaErrors.settlement(error, false).isEmpty()
                : XaErrors.isUnknownBranch(error) && resource.recovery.presumesDone();
    }

    Settlement settlement() {
        return settlement;
    }

    /** Whether its commit or rollback failed with an error that may mean the opposite end. */
    boolean isDoubtful() {
        return isDoubtful;
    }

    /** Whether it was prepared in a database, whose agent can find out how it has ended. */
    boolean hasEvidence() {
        return refusal == null && resource.recovery == null;
    }

    /** Whether an instance has had the time to presume the branch done, and the cluster does not rule that out. */
    boolean mayBePresumed() {
        return allowsPresumption && System.nanoTime() - preparedAt >= XaRecovery.BETWEEN_SCANS.toNanos();
    }

    /** Why work may be committed although the branch had to roll back, or null. */
    String damage() {
        return damage;
    }

    boolean needsForget() {
        return needsForget;
    }

    /** Rolls back work that was never prepared. Does nothing to other branches. */
    void abandon() {
        if (!hasStarted() || phase == Phase.FINISHED || mayBePrepared()) {
            return;
        }
        try {
            end(XAResource.TMFAIL);
        } catch (XAException | RuntimeException error) {
            // Usual after TMFAIL or a deadlock. The rollback shows whether the connection works.
            LOG.log(Level.DEBUG, () -> "could not end " + xid, error);
        }
        phase = Phase.FINISHED;
        try {
            resource.rollback(xid);
        } catch (XAException | RuntimeException error) {
            isReusable = false;
            if (XaErrors.isHeuristic(error)) {
                if (XaErrors.code(error) != XAException.XA_HEURRB) {
                    damage = xid.resource() + " decided by itself: " + XaErrors.describe(error);
                }
                forgetNow();
            } else if (!XaErrors.isRolledBack(error) && !XaErrors.isUnknownBranch(error)) {
                LOG.log(Level.WARNING, "could not roll back " + xid + ", which is not prepared and cannot commit: "
                        + XaErrors.describe(error));
                if (resource.recovery != null) {
                    resource.recovery.rollBackUnprepared(xid);
                }
            }
        }
        noteEarlyCommit();
        noteKeptWrites();
    }

    private void noteKeptWrites() {
        if (resource.hasKeptWrites()) {
            damage = "in " + xid.resource() + " " + KeptWrites.REASON;
        }
    }

    private void noteEarlyCommit() {
        if (resource.mayHaveCommitted()) {
            damage = "the application ended the transaction itself at " + xid.resource();
        }
    }

    /**
     * Rolls back while another thread may be working. The connection is closed first: after a rollback its next
     * statement or message would commit by itself.
     */
    void interrupt() {
        if (!resource.disconnect()) {
            abandon();
            return;
        }
        if (!hasStarted()) {
            return;
        }
        phase = Phase.FINISHED;
        noteEarlyCommit();
        if (resource.recovery != null) {
            resource.recovery.rollBackUnprepared(xid);
        }
    }

    /** Gives the connection back. MariaDB lets nobody else settle a branch while its connection is open. */
    void release() {
        if (isReleased.compareAndSet(false, true)) {
            if (!isReusable || hasStarted() && phase != Phase.FINISHED) {
                resource.disconnect();
            }
            resource.release();
        }
    }
}
