package dev.verdict.jta;

import dev.verdict.Hold;
import dev.verdict.jta.internal.AfterReply.Need;
import dev.verdict.v1.Branch;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.TransactionStatus;
import jakarta.transaction.HeuristicMixedException;
import jakarta.transaction.HeuristicRollbackException;
import jakarta.transaction.RollbackException;
import jakarta.transaction.Status;
import jakarta.transaction.SystemException;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;

/** Ends a transaction: by commit, rollback or timeout, or with its caller's outcome. The transaction has the state. */
final class Completion {
    private static final Logger LOG = System.getLogger(JtaTransaction.class.getName());

    private final JtaTransaction transaction;
    private final UUID xid;
    private final VerdictTransactionManager manager;
    /** The transaction's own list, which does not change once the transaction has stopped running. */
    private final List<XaBranch> branches;
    private final Callees callees;
    /** Null in a called service. */
    private final Hold hold;
    private final boolean isRegistered;

    Completion(JtaTransaction transaction, List<XaBranch> branches, Callees callees, Hold hold, boolean isRegistered) {
        this.transaction = transaction;
        xid = transaction.xid;
        manager = transaction.manager;
        this.branches = branches;
        this.callees = callees;
        this.hold = hold;
        this.isRegistered = isRegistered;
    }

    /** Rolls back in the background, unless the transaction has begun to prepare or to roll back. */
    void interrupt(String reason) {
        if (!transaction.leaveRunning(reason)) {
            return;
        }
        LOG.log(Level.WARNING, "rolled back " + transaction + ": " + reason);
        // Side by side, so that a resource that hangs does not keep the locks of the others.
        CompletableFuture<?>[] all = branches.stream().map(branch -> transaction.whenExplained().thenRunAsync(() -> {
            branch.interrupt();
            branch.release();
        }, manager.workers)).toArray(CompletableFuture<?>[]::new);
        CompletableFuture.allOf(all).whenComplete((ignored, error) -> {
            if (error != null) {
                LOG.log(Level.ERROR, "could not roll back " + transaction, error);
            }
            finishRollback();
        });
    }

    void commit()
            throws RollbackException, HeuristicMixedException, HeuristicRollbackException, SystemException {
        if (!transaction.startCompleting()) {
            throw new RollbackException(transaction + " was already rolled back");
        }
        Exception error;
        try {
            manager.runAssociated(transaction, transaction::runBeforeCompletion);
            error = transaction.startPreparing() ? commitBranches() : rollBackInsteadOfCommit();
        } finally {
            transaction.complete();
        }
        error = transaction.aborts.explainCommit(error);
        if (error instanceof RollbackException rolledBack) {
            throw rolledBack;
        } else if (error instanceof HeuristicMixedException mixed) {
            throw mixed;
        } else if (error instanceof HeuristicRollbackException heuristic) {
            throw heuristic;
        } else if (error != null) {
            throw (SystemException) error;
        }
    }

    /** Ends the work of a request. Whatever needs the outcome then waits for it in a worker. */
    Votes prepareForCaller() {
        Commit.Result refusal;
        try {
            manager.runAssociated(transaction, transaction::runBeforeCompletion);
            if (transaction.startPreparing()) {
                Commit commit = new Commit(transaction, branches, callees, transaction::setStatus);
                Need need = transaction.needAfterReply();
                Optional<Commit.Result> refused = commit.prepareForCaller(need != Need.BRANCHES);
                if (refused.isEmpty()) {
                    boolean waits = need != Need.NOTHING || commit.hasKeptBranches();
                    return waits ? awaitOutcomeInBackground(commit) : forget(commit);
                }
                refusal = refused.get();
                transaction.aborts.awaitCancels();
            } else {
                rollBackBranches();
                refusal = judgeRollback();
            }
        } catch (RuntimeException | Error error) {
            LOG.log(Level.ERROR, "could not prepare " + transaction, error);
            refusal = Commit.Result.rolledBack(xid, error.toString(), error);
        }
        try {
            finish(refusal.status(), false);
        } finally {
            transaction.complete();
        }
        String kind = transaction.aborts.hasLostConflict(refusal.error()) ? Votes.CONFLICT : "";
        return new Votes(List.of(), List.of(), kind + refusal.error().getMessage(),
                refusal.status() == Status.STATUS_UNKNOWN);
    }

    private Votes forget(Commit commit) {
        try {
            finish(Status.STATUS_PREPARED, false);
        } finally {
            transaction.complete();
        }
        return new Votes(commit.preparedVotes(), callees.receipts(), null, false);
    }

    private Votes awaitOutcomeInBackground(Commit commit) {
        List<Branch> prepared = commit.preparedVotes();
        // A branch or a receipt of a service that this one has called identifies this reply too.
        boolean needsReceipt = prepared.isEmpty() && callees.receipts().isEmpty();
        List<UUID> receipts = needsReceipt ? List.of(manager.cluster.newHold().xid()) : callees.receipts();
        Votes votes = new Votes(prepared, receipts, null, false);
        transaction.setStatus(Status.STATUS_PREPARED);
        manager.dissociate(transaction);
        ClassLoader application = Thread.currentThread().getContextClassLoader();
        manager.workers.execute(() -> {
            Thread.currentThread().setContextClassLoader(application);
            int last = Status.STATUS_UNKNOWN;
            try {
                TransactionStatus decided = OutcomeWait.await(transaction, votes);
                // The starter updates caches here, before a writer that waits for the rows can evict their entries.
                if (decided.getOutcome() == Outcome.COMMITTED
                        && transaction.values.get(Runnable.class) instanceof Runnable whileLocked) {
                    whileLocked.run();
                }
                if (decided.getOutcome() == Outcome.COMMITTED) {
                    // Listeners expect to see the request's rows.
                    OutcomeWait.awaitSettlement(transaction, commit.forgottenVotes(), decided)
                            .ifPresent(commit::noticeForgottenEnds);
                }
                Commit.Result result = commit.follow(decided);
                last = result.status();
                if (result.error() != null && !(result.error() instanceof RollbackException)) {
                    LOG.log(Level.ERROR, result.error().getMessage());
                }
            } catch (RuntimeException error) {
                LOG.log(Level.ERROR,
                        "left " + transaction + " to the cluster: callbacks after its commit do not run", error);
            } finally {
                finish(last, true);
                transaction.complete();
            }
            announceSettlement(votes, last);
        });
        return votes;
    }

    /**
     * The starter may have left an observer for its caches. It learns whether rows may have become visible after the
     * synchronizations: those of a further service, or of a branch that was left to the cluster.
     */
    @SuppressWarnings("unchecked")
    private void announceSettlement(Votes votes, int last) {
        if (transaction.values.get(Consumer.class) instanceof Consumer<?> observer) {
            boolean isLate = last != Status.STATUS_ROLLEDBACK
                    && (!callees.prepared().isEmpty() || branches.stream().anyMatch(XaBranch::mayBePrepared));
            if (!isLate || OutcomeWait.awaitSettlement(transaction, votes.prepared(),
                    TransactionStatus.getDefaultInstance()).isPresent()) {
                ((Consumer<Boolean>) observer).accept(isLate);
            }
        }
    }

    private Exception commitBranches() {
        Commit commit = new Commit(transaction, branches, callees, transaction::setStatus);
        int last = Status.STATUS_UNKNOWN;
        try {
            Commit.Result result = commit.run(hold);
            last = result.status();
            if (last != Status.STATUS_COMMITTED) {
                transaction.aborts.awaitCancels();
            }
            return result.error();
        } finally {
            finish(last, commit.hasCalledCluster());
            transaction.released.join();
        }
    }

    private Exception rollBackInsteadOfCommit() {
        rollBackBranches();
        return judgeRollback().error();
    }

    void rollback() {
        if (!transaction.startCompleting()) {
            return;
        }
        try {
            rollBackBranches();
        } finally {
            transaction.complete();
        }
        if (transaction.getStatus() == Status.STATUS_UNKNOWN) {
            Exception mixed = judgeRollback().error();
            throw new IllegalStateException(mixed.getMessage(), mixed);
        }
    }

    private void rollBackBranches() {
        if (mayWorkInAnotherThread()) {
            interrupt("another thread ended it");
        } else if (transaction.leaveRunning("the application rolled it back")) {
            try {
                branches.forEach(XaBranch::abandon);
                transaction.aborts.awaitCancels();
            } finally {
                finishRollback();
            }
        }
        transaction.released.join();
    }

    /** A host's threads are not counted. Its timer is the one that ends a transaction from outside. */
    private boolean mayWorkInAnotherThread() {
        if (manager.isHosted()) {
            return !branches.isEmpty() && manager.current() != transaction;
        }
        return transaction.threads.get() > (manager.current() == transaction ? 1 : 0);
    }

    private Commit.Result judgeRollback() {
        return Commit.Result.rolledBack(xid, transaction.rollbackReason(), transaction.rollbackCause())
                .unlessDamaged(xid, branches, callees);
    }

    private void finishRollback() {
        boolean isDamaged = branches.stream().anyMatch(each -> each.damage() != null) || !callees.damage().isEmpty();
        finish(isDamaged ? Status.STATUS_UNKNOWN : Status.STATUS_ROLLEDBACK, false);
    }

    private void finish(int last, boolean hasCalledCluster) {
        transaction.setStatus(last);
        boolean mustAbort = !hasCalledCluster && !transaction.isJoined() && !callees.isEmpty();
        try {
            if (!hasCalledCluster && !transaction.isJoined()) {
                hold.close();
            }
            branches.forEach(XaBranch::release);
            if (isRegistered && !hasCalledCluster && !mustAbort) {
                manager.cluster.endRegistered(xid, last == Status.STATUS_COMMITTED);
            }
        } finally {
            if (mustAbort) {
                callees.abort(Objects.requireNonNullElse(transaction.rollbackReason(), "a branch could not prepare"))
                        .thenRun(() -> transaction.released.complete(null));
            } else {
                transaction.released.complete(null);
            }
        }
    }
}
