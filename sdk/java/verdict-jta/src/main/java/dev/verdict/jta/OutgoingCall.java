package dev.verdict.jta;

import jakarta.transaction.RollbackException;
import java.util.Map;
import java.util.Optional;

/**
 * A call to a service that joins the thread's transaction, for adapters of transports. Send its {@link #headers}, and
 * end it once, from any thread. Until then the transaction cannot commit.
 */
public final class OutgoingCall {
    private final Callees.Call call;
    private final JtaTransaction transaction;

    private OutgoingCall(JtaTransaction transaction, Callees.Call call) {
        this.transaction = transaction;
        this.call = call;
    }

    /**
     * Empty outside of a transaction, and in test mode. {@code target} names the service in errors.
     *
     * @throws RollbackException if the transaction cannot commit. Do not send the call.
     */
    public static Optional<OutgoingCall> begin(VerdictTransactionManager manager, String target)
            throws RollbackException {
        JtaTransaction current = manager.current();
        return current == null || manager.isInTestMode ? Optional.empty()
                : Optional.of(new OutgoingCall(current, current.beginCall(target)));
    }

    /** The headers of the request. */
    public Map<String, String> headers() {
        return Map.of(CallContext.XID, call.context().xid().toString(),
                CallContext.BRANCH, Integer.toUnsignedString(call.context().path()),
                CallContext.CALLER, transaction.manager.cluster.id + " " + Math.max(1, transaction.millisLeft()));
    }

    /** Takes the reply's {@link IncomingCall#VOTES}, or null. Returns why the transaction cannot commit, if so. */
    public Optional<String> end(String votes) {
        return transaction.endCall(call, Votes.parse(votes, call.context()), null);
    }

    /** Ends a call without a reply. The transaction can then only roll back. Returns why. */
    public String fail(Throwable error) {
        Votes none = Votes.refused("it got no reply with votes (" + error + "). " + Votes.UNJOINED);
        return transaction.endCall(call, none, error).orElseThrow();
    }
}
