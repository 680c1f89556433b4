package dev.verdict.jta;

import jakarta.transaction.SystemException;
import java.util.UUID;

/**
 * The transaction may have committed, or may still commit. Do not repeat its work before you know that it has not.
 * {@code verdict tx show} prints the outcome of a transaction with several branches. The cluster does not know a
 * transaction with one branch: look at the data.
 */
public final class OutcomeUnknownException extends SystemException {
    private static final long serialVersionUID = 1L;

    private final UUID xid;

    OutcomeUnknownException(UUID xid, String advice, Throwable cause) {
        super("the outcome of transaction " + xid + " is unknown: " + advice);
        this.xid = xid;
        initCause(cause);
    }

    /** The id of the transaction. */
    public UUID xid() {
        return xid;
    }
}
