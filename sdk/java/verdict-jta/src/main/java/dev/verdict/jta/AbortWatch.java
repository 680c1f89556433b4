package dev.verdict.jta;

import dev.verdict.jta.StatusLookUp.Suspicion;
import dev.verdict.jta.internal.xa.SqlErrors;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.Reason;
import dev.verdict.v1.TransactionStatus;
import jakarta.transaction.RollbackException;
import java.sql.SQLException;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/** Finds out whether the cluster has aborted a transaction with named branches, and whether its work may run again. */
final class AbortWatch {
    private final JtaTransaction transaction;
    /** Null unless the cluster is known to have logged an abort. */
    private volatile Reason logged;
    /** The error of the last cancelled statement, or null. */
    private volatile SQLException cancel;
    /** Null unless a call to a driver is running. */
    private volatile String calledDatabase;
    private volatile boolean hasConflictInStatement;
    private volatile boolean hasConflictInService;
    private volatile boolean hasRetryableRefusal;
    private volatile boolean hasDoubtfulEnd;

    AbortWatch(JtaTransaction transaction) {
        this.transaction = transaction;
    }

    void noticeStatus(TransactionStatus status) {
        if (status.getOutcome() == Outcome.ABORTED) {
            logged = status.getReason();
        }
    }

    void noticeRefusal(Reason reason) {
        hasRetryableRefusal = reason.getRetryable();
    }

    void noticeCall(String database) {
        calledDatabase = database;
    }

    void noticeReturn() {
        calledDatabase = null;
    }

    /** The end of a timeout's reason: where a statement is running, and whose lock it waits for. */
    CompletableFuture<String> describeStatement() {
        String database = calledDatabase;
        if (database == null) {
            return CompletableFuture.completedFuture("");
        }
        String running = ": a statement was running in " + database;
        if (!transaction.names.isActive()) {
            return CompletableFuture.completedFuture(running);
        }
        return transaction.manager.statuses.findLockWait(transaction.xid)
                .thenApply(wait -> wait.map(text -> ": " + text).orElse(running));
    }

    void noticeConflictInService() {
        hasConflictInService = true;
    }

    private void lookUp(Suspicion suspicion) {
        transaction.manager.statuses.find(transaction.xid, suspicion).ifPresent(this::noticeStatus);
    }

    /** Empty if the cluster has logged none, or does not reply in time. */
    Optional<Reason> lookUpAbort() {
        if (logged == null && transaction.isRunning()) {
            lookUp(Suspicion.NONE);
        }
        return Optional.ofNullable(logged);
    }

    /** Returns the abort if that has caused the driver's error, and otherwise the error. */
    SQLException explainStatement(SQLException error) {
        if (SqlErrors.isConflict(error)) {
            hasConflictInStatement = true;
        }
        if (!transaction.names.isActive() || !transaction.isRunning() || error instanceof ClusterAbortException) {
            return error;
        }
        boolean isCancel = SqlErrors.isCancel(error);
        if (isCancel) {
            cancel = error;
        } else if (!SqlErrors.isLostSession(error)) {
            return error;
        }
        lookUp(isCancel ? Suspicion.CANCELLED : Suspicion.NONE);
        if (logged == null) {
            return error;
        }
        SQLException abort = new ClusterAbortException(logged, error);
        transaction.doom(abort.getMessage(), abort);
        return abort;
    }

    /** A victim must not take further locks. */
    void checkStatement() throws SQLException {
        if (logged != null && transaction.isRunning()) {
            throw new ClusterAbortException(logged, cancel);
        }
    }

    /** Before a commit without the log, which a transaction with names takes only if it has written nothing. */
    Optional<Commit.Result> findAbort() {
        awaitCancels();
        return logged == null ? Optional.empty() : Optional.of(describeAbort(cancel));
    }

    /**
     * Call it before the connections are released. The leader replies when its cancels have returned,
     * so none hits a connection's next user.
     */
    void awaitCancels() {
        if (transaction.names.mayBeVictim() || logged != null && transaction.names.isActive()) {
            lookUp(Suspicion.NONE);
        }
    }

    /** Takes the error of a commit, or null. A victim's branches fail with errors that do not show the cause. */
    Exception explainCommit(Exception error) {
        if (!(error instanceof RollbackException)) {
            hasDoubtfulEnd = error != null;
            return error;
        }
        boolean isVictim = logged != null && transaction.names.isActive()
                && (logged.getSourceCode().equals("DEADLOCK") || logged.getCode().equals("OPERATOR")
                        || hasEndedSession(error.getCause()));
        return isVictim && !(error.getCause() instanceof ClusterAbortException)
                ? describeAbort(error.getCause()).error() : error;
    }

    /** Whether the cluster has given up on a paused application, and a branch then found its session closed. */
    private boolean hasEndedSession(Throwable refusal) {
        return (logged.getCode().equals("PRESUMED") || logged.getCode().equals("TIMEOUT"))
                && SqlErrors.isLostSession(refusal);
    }

    private Commit.Result describeAbort(Throwable cause) {
        return Commit.Result.rolledBack(transaction.xid, logged.getText() + " (" + logged.getCode() + ")",
                new ClusterAbortException(logged, cause));
    }

    /** Whether its commit had an unknown or a heuristic outcome. */
    boolean hasDoubtfulEnd() {
        return hasDoubtfulEnd;
    }

    /** For a transaction that has rolled back, and whose work or commit has thrown this error. */
    boolean isRetryable(Throwable error) {
        if (logged != null) {
            return logged.getRetryable();
        }
        // The manager closes the connections itself at the timeout.
        boolean hasLostConnection = SqlErrors.isLostConnection(error) && transaction.millisLeft() > 0;
        return hasRetryableRefusal || hasConflictInService || SqlErrors.isConflict(error) || hasLostConnection;
    }

    /** For a called service that has rolled back with this error. Its handlers may have hidden the driver's. */
    boolean hasLostConflict(Throwable error) {
        return isRetryable(error) || logged == null && hasConflictInStatement;
    }
}
