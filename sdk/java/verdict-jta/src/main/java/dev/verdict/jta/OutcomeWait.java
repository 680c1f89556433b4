package dev.verdict.jta;

import dev.verdict.VerdictException;
import dev.verdict.jta.internal.Backoff;
import dev.verdict.v1.Branch;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.State;
import dev.verdict.v1.TransactionStatus;
import java.util.List;
import java.util.Optional;

/** A called service's wait for the outcome. It sends no holds, so the cluster notices if the caller dies. */
final class OutcomeWait {
    /** A caller may start to prepare just before its timeout. */
    private static final long MARGIN_MS = 5000;

    private OutcomeWait() {
    }

    /**
     * Returns the outcome for the request that has replied with these votes.
     *
     * @throws VerdictException if the cluster has not answered until {@code outcome-timeout} after the timeout
     */
    static TransactionStatus await(JtaTransaction transaction, Votes votes) {
        VerdictTransactionManager manager = transaction.manager;
        for (Backoff backoff = new Backoff(); !manager.workers.isShutdown();) {
            backoff.pause();
            long overdueMs = -transaction.millisLeft() - MARGIN_MS;
            try {
                // Without a prepared branch, nothing else ends the transaction of a dead caller.
                TransactionStatus status = overdueMs < 0 ? manager.cluster.get(transaction.xid)
                        : manager.cluster.rollBack(transaction.xid, "a called service got no outcome in time");
                Outcome outcome = findOwnOutcome(transaction, status, votes);
                if (outcome != Outcome.OUTCOME_UNSPECIFIED) {
                    return status.toBuilder().setOutcome(outcome).build();
                }
            } catch (VerdictException error) {
                if (overdueMs > manager.outcomeTimeout.toMillis()) {
                    throw error;
                }
            }
        }
        throw new IllegalStateException("the transaction manager was closed");
    }

    /**
     * Waits until the rows of these branches are visible or gone, unless the known status shows that. Returns the last
     * status, or nothing if it cannot find that out.
     */
    static Optional<TransactionStatus> awaitSettlement(
            JtaTransaction transaction, List<Branch> branches, TransactionStatus known) {
        TransactionStatus status = known;
        for (Backoff backoff = new Backoff(); !haveEnded(branches, status);) {
            if (transaction.manager.workers.isShutdown()) {
                return Optional.empty();
            }
            backoff.pause();
            try {
                status = transaction.manager.cluster.get(transaction.xid);
            } catch (VerdictException error) {
                if (Cluster.isFinal(error)) {
                    return Optional.empty();
                }
            }
        }
        return Optional.of(status);
    }

    private static boolean haveEnded(List<Branch> branches, TransactionStatus status) {
        return status.getState() == State.EXPIRED || branches.stream().allMatch(each ->
                Cluster.findSettlement(status, each.getNumber()) != Settlement.SETTLEMENT_UNSPECIFIED);
    }

    /** The caller may have committed with the votes of another copy of the request. */
    private static Outcome findOwnOutcome(JtaTransaction transaction, TransactionStatus status, Votes votes) {
        if (status.getOutcome() != Outcome.COMMITTED) {
            return status.getOutcome();
        }
        Cluster cluster = transaction.manager.cluster;
        if (votes.prepared().isEmpty()) {
            // Unlike Get, this always returns a recorded outcome. A committed receipt stays committed.
            return cluster.rollBack(votes.receipts().get(0), "another copy of the request has committed").getOutcome();
        }
        int number = votes.prepared().get(0).getNumber();
        if (Cluster.isListed(status, number)) {
            return Outcome.COMMITTED;
        }
        return switch (cluster.inquire(transaction.xid, number)) {
            case COMMIT -> Outcome.COMMITTED;
            case ROLLBACK -> Outcome.ABORTED;
            default -> Outcome.OUTCOME_UNSPECIFIED;
        };
    }
}
