package dev.verdict;

import java.util.Optional;
import java.util.UUID;

/**
 * No node has answered in time, or the thread was interrupted. The call may have taken effect: repeat it, or look the
 * transaction up. If the client has never reached a node, the message says that nothing has begun.
 */
public final class UnknownOutcomeException extends VerdictException {
    private static final long serialVersionUID = 1;

    private final UUID xid;

    UnknownOutcomeException(UUID xid, String text, Throwable cause) {
        super(xid == null ? text : "transaction " + xid + ": " + text, cause);
        this.xid = xid;
    }

    /** The transaction, if the call was about one. */
    public Optional<UUID> xid() {
        return Optional.ofNullable(xid);
    }
}
