package dev.verdict.jta;

import dev.verdict.VerdictException;
import dev.verdict.v1.Reason;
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
    /** What the status of a reply means for the transaction. */
    public enum Reply {
        /** The service has done its work. */
        SUCCESS,
        /** An answer such as "not found". The caller decides whether to commit. */
        ERROR,
        /** A failure of the service or of a proxy. The transaction aborts. */
        FAILURE;

        /** The meaning of an HTTP status. */
        public static Reply ofHttp(int status) {
            if (status == 408 || status == 429 || status >= 500) {
                return FAILURE;
            }
            return status < 300 ? SUCCESS : ERROR;
        }
    }

    /** Causes can form a cycle. */
    private static final int MAX_DEPTH = 50;

    private final Callees.Call call;
    private final JtaTransaction transaction;
    private volatile boolean isConflict;
    private volatile boolean isAbortedByCluster;

    private OutgoingCall(JtaTransaction transaction, Callees.Call call) {
        this.transaction = transaction;
        this.call = call;
    }

    /** Like {@link #begin(VerdictTransactionManager, String, Object)}, for a call that no other repeats. */
    public static Optional<OutgoingCall> begin(VerdictTransactionManager manager, String target)
            throws RollbackException {
        return begin(manager, target, new Object());
    }

    /**
     * Empty outside of a transaction, and in test mode. {@code target} names the service in errors. The attempts of one
     * call have an equal {@code request}, such as a list of its method, URL and body.
     *
     * @throws RollbackException if the transaction cannot commit. Do not send the call.
     */
    public static Optional<OutgoingCall> begin(VerdictTransactionManager manager, String target, Object request)
            throws RollbackException {
        JtaTransaction current = manager.current();
        return current == null || manager.isInTestMode ? Optional.empty()
                : Optional.of(new OutgoingCall(current, current.beginCall(target, request)));
    }

    /** Prevents the commit of the thread's transaction after a call was given up, as by an open circuit breaker. */
    public static void giveUp(VerdictTransactionManager manager, String target, String why) {
        JtaTransaction current = manager.current();
        if (current != null && !manager.isInTestMode) {
            current.doom("the call to " + target + " failed: " + why, null);
        }
    }

    /** The headers of the request. */
    public Map<String, String> headers() {
        return Map.of(CallContext.XID, call.context().xid().toString(),
                CallContext.BRANCH, Integer.toUnsignedString(call.context().path()),
                CallContext.CALLER, transaction.manager.cluster.id + " " + Math.max(1, transaction.millisLeft()));
    }

    /** Like {@link #end(String, Reply)}, for a transport without a status. Only a reply with votes counts. */
    public Optional<String> end(String votes) {
        return end(votes, Reply.ERROR);
    }

    /**
     * Call it when the whole reply has arrived, with its {@link IncomingCall#VOTES} or null. Returns why the
     * transaction cannot commit, if so.
     */
    public Optional<String> end(String votes, Reply reply) {
        if (votes == null && reply == Reply.SUCCESS && hasEnlistedItself()) {
            return record(Votes.NONE, null);
        }
        Votes parsed = Votes.parse(votes, call.context());
        if (reply == Reply.FAILURE && parsed.refusal() == null) {
            // The branches stay listed, so that the abort ends them at once.
            parsed = parsed.withRefusal("the status of its reply shows a failure");
        }
        return record(parsed, null);
    }

    private boolean hasEnlistedItself() {
        try {
            return Cluster.isListed(transaction.manager.cluster.get(transaction.xid), call.context().path());
        } catch (VerdictException unanswered) {
            return false;
        }
    }

    private Optional<String> record(Votes votes, Throwable cause) {
        // A service sees only a cancelled statement or a lost session when the cluster ends its branch.
        Optional<Reason> abort = votes.refusal() == null || votes.isConflict() ? Optional.empty()
                : transaction.aborts.lookUpAbort();
        isAbortedByCluster = abort.isPresent();
        isConflict = abort.map(Reason::getRetryable).orElse(votes.isConflict());
        abort.ifPresent(reason ->
                transaction.doom("the call to " + call.target() + " failed: " + reason.getText(), cause));
        return transaction.endCall(call, votes, cause);
    }

    /** After its end: whether the service has lost a conflict, so that the whole transaction may be repeated. */
    public boolean isConflict() {
        return isConflict;
    }

    /** After its end: whether the cluster has aborted the transaction. Its reason explains more than the reply. */
    public boolean isAbortedByCluster() {
        return isAbortedByCluster;
    }

    /**
     * Ends a call without a whole reply. The transaction can then only roll back, unless the call could not connect and
     * a later one with an equal request counts. Returns why.
     */
    public String fail(Throwable error) {
        if (isFailureToConnect(error)) {
            String why = "the call to " + call.target() + " could not connect (" + error + ")";
            transaction.endUnsentCall(call, why);
            return why;
        }
        return record(Votes.refused("it got no reply with votes (" + error + "). " + Votes.UNJOINED), error)
                .orElseThrow();
    }

    private static boolean isFailureToConnect(Throwable error) {
        return Stream.iterate(error, Objects::nonNull, Throwable::getCause).limit(MAX_DEPTH).anyMatch(each ->
                each instanceof ConnectException || each instanceof NoRouteToHostException
                        || each instanceof UnknownHostException);
    }
}
