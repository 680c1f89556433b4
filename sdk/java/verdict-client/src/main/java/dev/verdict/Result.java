package dev.verdict;

import dev.verdict.v1.Outcome;
import dev.verdict.v1.Reason;
import dev.verdict.v1.State;
import dev.verdict.v1.TransactionStatus;
import java.io.Serializable;
import java.util.Map;
import java.util.Optional;
import java.util.UUID;

/**
 * What the cluster knows about a transaction or a saga. While it is undecided, it is neither committed nor aborted.
 *
 * @param message the reply, which also has the state of each branch
 */
public record Result(TransactionStatus message) implements Serializable {
    /** The id. Under an idempotency key it may be that of an earlier call. */
    public UUID xid() {
        return Xids.fromBytes(message.getXid());
    }

    /** How far it has come. */
    public State state() {
        return message.getState();
    }

    /** Whether the outcome is COMMITTED. */
    public boolean isCommitted() {
        return message.getOutcome() == Outcome.COMMITTED;
    }

    /** Whether the outcome is ABORTED. */
    public boolean isAborted() {
        return message.getOutcome() == Outcome.ABORTED;
    }

    /** Why it was aborted. Otherwise its fields are empty. */
    public Reason reason() {
        return message.getReason();
    }

    /** Returns this if it has committed. Throws {@link AbortedException} or {@link UnknownOutcomeException}. */
    public Result requireCommitted() {
        if (isAborted()) {
            throw new AbortedException(this);
        }
        if (!isCommitted()) {
            throw new UnknownOutcomeException(xid(), "it is " + state() + ", without an outcome", null);
        }
        return this;
    }

    /** What the steps of a saga have returned, by their numbers, without empty results. */
    public Map<Integer, Payload> results() {
        return Payload.byNumber(message.getResultsList());
    }

    /** What a step has returned. It throws {@link IllegalStateException} if that may have been dropped. */
    public Optional<Payload> result(Saga.Step step) {
        Payload result = results().get(step.number());
        if (result == null && resultsDropped()) {
            throw new IllegalStateException("the results of saga " + xid() + " were too long to keep after its end");
        }
        return Optional.ofNullable(result);
    }

    /** Whether steps have returned results that the cluster no longer keeps. */
    public boolean resultsDropped() {
        return message.getResultsDropped();
    }

    /** Without the credentials and results that the message has. */
    @Override
    public String toString() {
        String why = reason().getText().isEmpty() ? reason().getCode() : reason().getText();
        return "transaction " + xid() + (isAborted() ? " was aborted: " + why
                : isCommitted() ? " has committed" : " is " + state());
    }
}
