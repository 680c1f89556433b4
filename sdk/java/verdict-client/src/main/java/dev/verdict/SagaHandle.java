package dev.verdict;

import dev.verdict.internal.Texts;
import dev.verdict.v1.FindSagaRequest;
import dev.verdict.v1.SagasGrpc;
import dev.verdict.v1.SignalRequest;
import dev.verdict.v1.State;
import dev.verdict.v1.StepDetails;
import dev.verdict.v1.Vote;
import java.time.Duration;
import java.util.List;
import java.util.UUID;

/** A saga that the cluster has accepted. Threads can share it, and each call can be repeated. */
public final class SagaHandle {
    private static final long LONGEST_PAUSE_MS = 500;

    private final Calls calls;
    private final UUID xid;
    private volatile Result latest;

    /** {@code latest} may be null. */
    SagaHandle(Calls calls, UUID xid, Result latest) {
        this.calls = calls;
        this.xid = xid;
        this.latest = latest;
    }

    /** With it, {@link Verdict#resumeSaga} makes a handle in any process. */
    public UUID xid() {
        return xid;
    }

    /** Looks the saga up. */
    public Result status() {
        Result known = latest;
        if (known == null || known.state() != State.ENDED) {
            FindSagaRequest request = FindSagaRequest.newBuilder().setXid(Xids.toBytes(xid)).build();
            known = new Result(calls.call(SagasGrpc.getFindMethod(), request, xid).getTransaction());
            latest = known;
        }
        return known;
    }

    /**
     * For each step in order: its input, result or refusal, and the times, attempts and last error of its calls. Empty
     * if the saga has ended and the leader's history lacks it.
     */
    public List<StepDetails> details() {
        FindSagaRequest request = FindSagaRequest.newBuilder().setXid(Xids.toBytes(xid)).setDetails(true).build();
        return calls.call(SagasGrpc.getFindMethod(), request, xid).getStepsList();
    }

    /**
     * Waits until everything is done or undone. At the limit it returns the outcome, if there is one. Without a cluster
     * it can take the client's deadline longer.
     *
     * @throws UnknownOutcomeException if the saga is undecided at the limit. It goes on.
     */
    public Result await(Duration limit) {
        long by = Calls.nowMillis() + Calls.millis(limit);
        for (long pauseMs = 5; ; pauseMs = Math.min(pauseMs * 2, LONGEST_PAUSE_MS)) {
            UnknownOutcomeException failure = null;
            try {
                Result current = status();
                if (current.state() == State.ENDED) {
                    return current;
                }
            } catch (UnknownOutcomeException e) {
                failure = e;
            }
            long left = by - Calls.nowMillis();
            if (left <= 0) {
                Result known = latest;
                if (known != null && Calls.hasOutcome(known.message())) {
                    return known;
                }
                throw new UnknownOutcomeException(xid, "no outcome within " + Calls.millis(limit) + " ms", failure);
            }
            try {
                Thread.sleep(Math.min(pauseMs, left));
            } catch (InterruptedException e) {
                Thread.currentThread().interrupt();
                throw new UnknownOutcomeException(xid, "the thread was interrupted before the saga ended", e);
            }
        }
    }

    /** Aborts the saga, unless it has committed. The result shows which. */
    public Result cancel(String reason) {
        return new Result(calls.rollback(xid, reason));
    }

    /** Approves the saga's only signal. The result shows if the saga was aborted before. */
    public Result approve() {
        return approve(Payload.EMPTY);
    }

    /** Approves the saga's only signal, with the step's result. */
    public Result approve(Payload result) {
        return signal(SignalRequest.newBuilder().setVote(Vote.PREPARED).setResult(result.data));
    }

    /** Approves the signal with this number. */
    public Result approve(int step, Payload result) {
        return signal(SignalRequest.newBuilder().setStep(step).setVote(Vote.PREPARED).setResult(result.data));
    }

    /** Rejects the saga's only signal, which aborts the saga. The result shows if it is too late for that. */
    public Result reject(String reason) {
        return signal(SignalRequest.newBuilder().setVote(Vote.REFUSED).setReason(Texts.shorten(reason)));
    }

    /** Rejects the signal with this number. */
    public Result reject(int step, String reason) {
        return signal(SignalRequest.newBuilder().setStep(step).setVote(Vote.REFUSED).setReason(Texts.shorten(reason)));
    }

    private Result signal(SignalRequest.Builder request) {
        request.setXid(Xids.toBytes(xid));
        return new Result(calls.call(SagasGrpc.getSignalMethod(), request.build(), xid).getTransaction());
    }
}
