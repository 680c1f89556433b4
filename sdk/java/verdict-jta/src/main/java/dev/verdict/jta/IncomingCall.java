package dev.verdict.jta;

import dev.verdict.VerdictException;
import dev.verdict.v1.State;
import jakarta.transaction.NotSupportedException;
import jakarta.transaction.SystemException;
import jakarta.transaction.Transaction;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.Future;
import java.util.function.Function;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/**
 * A request that works in its caller's transaction, for adapters of transports. In one thread: {@link #join}, do the
 * work unless there is a {@link #refusal}, {@link #prepare}, and only then reply. The cluster applies the outcome,
 * and synchronizations learn of it in the background.
 */
public final class IncomingCall {
    /** The header or trailer of the reply. */
    public static final String VOTES = Votes.HEADER;
    private static final Pattern CALLER = Pattern.compile("([0-9a-f]{32}) ([1-9]\\d{0,12})");

    private CallContext context;
    private JtaTransaction transaction;
    private Votes votes;
    private boolean isMalformed;

    private IncomingCall() {
    }

    /** Whether the request belongs to a transaction. {@code headers} returns all values of a header. */
    public static boolean hasContext(Function<String, List<String>> headers) {
        return Stream.of(CallContext.XID, CallContext.BRANCH, CallContext.CALLER)
                .anyMatch(name -> !headers.apply(name).isEmpty());
    }

    /**
     * For a service that does not join: a refused call if the caller expects it to. Empty for other requests, including
     * those for a service that enlists itself.
     */
    public static Optional<IncomingCall> refuse(Function<String, List<String>> headers, String reason) {
        if (headers.apply(CallContext.CALLER).isEmpty()) {
            return Optional.empty();
        }
        IncomingCall call = new IncomingCall();
        call.votes = Votes.refused(reason);
        return Optional.of(call);
    }

    /** Makes the caller's transaction that of the thread, unless the result has a {@link #refusal}. */
    public static IncomingCall join(VerdictTransactionManager manager, Function<String, List<String>> headers) {
        IncomingCall call = new IncomingCall();
        try {
            call.context = CallContext.read(headers);
            call.transaction = manager.join(call.context, admit(manager, call.context.xid(), headers));
        } catch (IllegalArgumentException | NotSupportedException | SystemException | VerdictException error) {
            call.isMalformed = error instanceof IllegalArgumentException;
            call.votes = Votes.refused("the service could not join the transaction: " + error.getMessage());
        }
        return call;
    }

    /** Returns the rest of the timeout. */
    private static Duration admit(VerdictTransactionManager manager, UUID xid, Function<String, List<String>> headers)
            throws SystemException {
        if (manager.isInTestMode) {
            throw new SystemException("it is in test mode, and has no cluster");
        }
        if (headers.apply(CallContext.CALLER).isEmpty()) {
            String problem = CallContext.CALLER + " is missing: the caller needs one of Verdict's interceptors";
            // That caller may ignore the error, and commit.
            manager.cluster.abort(xid, List.of(), problem);
            throw new IllegalArgumentException(problem);
        }
        Matcher caller = CALLER.matcher(CallContext.readOne(headers, CallContext.CALLER));
        if (!caller.matches()) {
            throw new IllegalArgumentException(CallContext.CALLER + " is not a cluster's id and a timeout");
        }
        if (!caller.group(1).equals(manager.cluster.id)) {
            throw new SystemException("it uses another cluster than " + caller.group(1));
        }
        // A branch with a frozen xid would keep its locks until an admin thaws it.
        State state = manager.cluster.get(xid).getState();
        if (state != State.UNKNOWN && state != State.ACTIVE) {
            throw new SystemException(xid + " is " + state + ": the request is late, or a restore has frozen the xid");
        }
        return Duration.ofMillis(Long.parseLong(caller.group(2)));
    }

    /** Whether the thread's transaction is that of a caller. */
    public static boolean isJoined(VerdictTransactionManager manager) {
        return manager.current() != null && manager.current().isJoined();
    }

    /**
     * Whether the thread's {@link #isJoined joined} transaction has run SQL other than queries, or has called a
     * service. What it reads may then be uncommitted.
     */
    public static boolean mayHaveWritten(VerdictTransactionManager manager) {
        return manager.requireCurrent().mayHaveWritten();
    }

    /**
     * Applies the settings of a method that would begin a transaction if the thread had not {@link #isJoined joined}
     * one. Run the result when the method ends. A timeout of 0 or less sets no limit.
     */
    public static Runnable enterMethod(VerdictTransactionManager manager, boolean readOnly, int timeoutSeconds) {
        JtaTransaction transaction = manager.requireCurrent();
        Future<?> alarm = timeoutSeconds <= 0 ? null
                : manager.scheduleTimeout(transaction, "a method", Duration.ofSeconds(timeoutSeconds));
        transaction.enterMethod(readOnly);
        return () -> {
            transaction.isInMethod = false;
            transaction.isInReadOnlyMethod = false;
            if (alarm != null) {
                alarm.cancel(false);
            }
        };
    }

    /** Whether the last {@link #enterMethod entered} method is read-only, and has nothing to undo if it fails. */
    public static boolean hasMethodOnlyRead(VerdictTransactionManager manager) {
        return isJoined(manager) && manager.current().hasMethodOnlyRead();
    }

    /** For a {@link VerdictTransactionManager.Builder#host host}. Null if the request could not join. */
    public Transaction transaction() {
        return transaction;
    }

    /** Why the request could not join or prepare. The reply must then be an error. */
    public Optional<String> refusal() {
        return Optional.ofNullable(votes).map(Votes::refusal);
    }

    /** Whether the refusal is a lost conflict. The reply then needs its {@link #VOTES}, so that the caller retries. */
    public boolean isConflict() {
        return votes != null && votes.isConflict();
    }

    /** Whether the headers are the reason of the refusal. */
    public boolean isMalformed() {
        return isMalformed;
    }

    /** Makes {@link #prepare} roll back. The caller receives the first reason. */
    public void setRollbackOnly(String reason) {
        if (transaction != null) {
            transaction.doom(reason, null);
        }
    }

    /** Prepares the work or rolls it back, clears the thread, and returns the value of {@link #VOTES}. */
    public String prepare() {
        if (votes == null) {
            votes = transaction.completion.prepareForCaller();
        }
        return votes.format(context);
    }
}
