package dev.verdict.jta;

import dev.verdict.jta.internal.xa.SqlErrors;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.Reason;
import dev.verdict.v1.TransactionStatus;
import jakarta.transaction.RollbackException;
import java.sql.SQLException;
import java.util.Optional;

/** Finds out whether the cluster has aborted a transaction with named branches, and whether its work may run again. */
final class AbortWatch {
    private final JtaTransaction transaction;
    /** Null unless the cluster is known to have logged an abort. */
    private volatile Reason logged;
    /** The error of the last cancelled statement, or null. MariaDB and MySQL would commit the other statements. */
    private volatile SQLException cancel;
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

    /** Returns whether the cluster has replied. */
    private boolean lookUp(boolean followsCancel) {
        Optional<TransactionStatus> status = transaction.manager.statuses.find(transaction.xid, followsCancel);
        status.ifPresent(this::noticeStatus);
        return status.isPresent();
    }

    /** Returns the abort if that has caused the driver's error, and otherwise the error. */
    SQLException explainStatement(SQLException error) {
        if (!transaction.names.isActive() || !transaction.isRunning() || error instanceof ClusterAbortException) {
            return error;
        }
        boolean isCancel = SqlErrors.isCancel(error);
        if (isCancel) {
            cancel = error;
        } else if (!SqlErrors.isLostSession(error)) {
            return error;
        }
        lookUp(isCancel);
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

    /** Call it after the last statement. Empty if the transaction may commit without the log. */
    Optional<Commit.Result> checkUnloggedCommit() {
        if (cancel == null && !transaction.names.mayBeVictim()) {
            return Optional.empty();
        }
        boolean hasReply = lookUp(cancel != null);
        if (logged != null) {
            return Optional.of(describeAbort(cancel));
        }
        if (hasReply || cancel == null) {
            return Optional.empty();
        }
        return Optional.of(Commit.Result.rolledBack(transaction.xid,
                "a statement was cancelled, perhaps because of a deadlock, and the cluster did not reply", cancel));
    }

    /**
     * Call it between a rollback and the release of the connections. The leader replies when its cancels have returned,
     * so none hits a connection's next user.
     */
    void awaitCancels() {
        if (transaction.names.mayBeVictim() || logged != null && transaction.names.isActive()) {
            lookUp(false);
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
        return logged != null ? logged.getRetryable() : hasRetryableRefusal || SqlErrors.isConflict(error);
    }
}
