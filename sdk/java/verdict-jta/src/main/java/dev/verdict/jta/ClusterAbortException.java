package dev.verdict.jta;

import dev.verdict.v1.Reason;
import java.sql.SQLTransactionRollbackException;

/** The cluster has aborted a transaction that was still working. The starter recognizes this class by its package. */
final class ClusterAbortException extends SQLTransactionRollbackException {
    private static final long serialVersionUID = 1L;

    ClusterAbortException(Reason reason, Throwable cause) {
        super(reason.getText(), reason.getRetryable() ? "40001" : "40000", cause);
    }
}
