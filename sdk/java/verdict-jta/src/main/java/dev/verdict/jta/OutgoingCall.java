package dev.verdict.jta;

import jakarta.transaction.RollbackException;
import java.net.ConnectException;
import java.net.NoRouteToHostException;
import java.net.UnknownHostException;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.stream.Stream;

/**
 * A call to a service that joins the thread's transaction, for adapters of transports. Send its {@link #headers}, and
 * end it once, from any thread. Until then the transaction cannot commit.
 */
public final class OutgoingCall {
    /** Causes can form a cycle. */
    private static final int MAX_DEPTH = 50;

    private final Callees.Call call;
    private final JtaTransaction transaction;
    private volatile boolean isConflict;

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
        Votes parsed = Votes.parse(votes, call.context());
        isConflict = parsed.isConflict();
        return transaction.endCall(call, parsed, null);
    }

    /** After {@link #end}: whether the service has lost a conflict, so that the whole transaction may be repeated. */
    public boolean isConflict() {
        return isConflict;
    }

    /**
     * Ends a call without a reply. The transaction can then only roll back, unless the call could not connect and a
     * later one to the same target gets a reply. Returns why.
     */
    public String fail(Throwable error) {
        if (isFailureToConnect(error)) {
            String why = "the call to " + call.target() + " could not connect (" + error + ")";
            transaction.endUnsentCall(call, why);
            return why;
        }
        Votes none = Votes.refused("it got no reply with votes (" + error + "). " + Votes.UNJOINED);
        return transaction.endCall(call, none, error).orElseThrow();
    }

    private static boolean isFailureToConnect(Throwable error) {
        return Stream.iterate(error, Objects::nonNull, Throwable::getCause).limit(MAX_DEPTH).anyMatch(each ->
                each instanceof ConnectException || each instanceof NoRouteToHostException
                        || each instanceof UnknownHostException);
    }
}
