package dev.verdict;

import dev.verdict.v1.ErrorDetail;
import dev.verdict.v1.ReplyWhen;
import dev.verdict.v1.RunSagaRequest;
import dev.verdict.v1.SagaRequest;
import dev.verdict.v1.SagaStep;
import dev.verdict.v1.SagasGrpc;
import dev.verdict.v1.State;
import dev.verdict.v1.StepKind;
import dev.verdict.v1.StepReferences;
import dev.verdict.v1.TransactionStatus;
import dev.verdict.v1.TransactionsGrpc;
import dev.verdict.v1.WebSagaRequest;
import dev.verdict.v1.WebStepsGrpc;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.UUID;
import java.util.function.Predicate;

/**
 * Steps that take effect at once, each in a participant, and are undone if the saga is aborted. The cluster runs them,
 * so the saga goes on if this process dies. One thread uses this object at a time.
 */
public final class Saga {
    private static final long DEFAULT_TIME_LIMIT_MS = 60_000;

    private final Calls calls;
    private final String key;
    private final List<Step> steps = new ArrayList<>();
    private final Map<Integer, StepReferences> references = new TreeMap<>();
    /** Null until the saga is sent. */
    private UUID xid;
    private long timeLimitMs;
    private boolean keepsAborted;
    private boolean senderCommits;

    Saga(Calls calls, String key) {
        this.calls = calls;
        this.key = key;
    }

    /** Makes it the saga of a {@link SagaMessage}. */
    Saga sentBy(String sender) {
        senderCommits = true;
        pivot(sender, Payload.EMPTY);
        return this;
    }

    UUID xid() {
        return xid;
    }

    long timeLimitMs() {
        return timeLimitMs == 0 ? DEFAULT_TIME_LIMIT_MS : timeLimitMs;
    }

    /** The saga is aborted if its steps are not done within this time. The default is one minute. */
    public Saga timeLimit(Duration time) {
        requireUnsent();
        timeLimitMs = Calls.millis(time);
        return this;
    }

    /** Keeps the key taken after an abort too, so a repeat gets that outcome and does not run again. */
    public Saga keepAborted() {
        requireUnsent();
        if (key.isEmpty()) {
            throw new RefusedException(ErrorDetail.Code.INVALID, "keepAborted needs a saga with a key", null);
        }
        keepsAborted = true;
        return this;
    }

    /** Adds a step that can be undone. It follows the step that was added before it. */
    public Step step(String resource, Payload payload) {
        return add(StepKind.STEP, resource, payload);
    }

    /** Adds a step with a text. */
    public Step step(String resource, String payload) {
        return step(resource, Payload.of(payload));
    }

    /** Adds the step that cannot be undone. It runs after all steps, and decides the saga. */
    public Step pivot(String resource, Payload payload) {
        return add(StepKind.PIVOT, resource, payload);
    }

    /** Adds the pivot with a text. */
    public Step pivot(String resource, String payload) {
        return pivot(resource, Payload.of(payload));
    }

    /** Adds a step that runs after the saga has committed, and is repeated until it is done. */
    public Step retriable(String resource, Payload payload) {
        return add(StepKind.RETRIABLE, resource, payload);
    }

    /** Adds a retriable step with a text. */
    public Step retriable(String resource, String payload) {
        return retriable(resource, Payload.of(payload));
    }

    private Step add(StepKind kind, String resource, Payload payload) {
        requireUnsent();
        SagaStep.Builder message = SagaStep.newBuilder()
                .setNumber(steps.size() + 1).setKind(kind).setResource(resource).setPayload(payload.data);
        if (kind != StepKind.PIVOT && !steps.isEmpty()) {
            message.addAfter(steps.size());
        }
        Step step = new Step(message);
        steps.add(step);
        return step;
    }

    private void requireUnsent() {
        if (xid != null) {
            throw new IllegalStateException("the saga was sent, and cannot be changed any more");
        }
    }

    /** Returns as soon as the cluster has accepted the saga. It can be repeated. */
    public SagaHandle start() {
        Result started = send(ReplyWhen.SUBMITTED, Duration.ZERO);
        // Follow an open saga by its xid: if it aborts, its key is free, and a repeat would start a new saga.
        if (started.state() != State.ENDED) {
            xid = started.xid();
        }
        return new SagaHandle(calls, started.xid(), started);
    }

    /**
     * Runs the saga to its end. An abort is no exception: look at the result. If an undo or a retriable step outlasts
     * the time limit, this returns the outcome before the end. It can be repeated.
     */
    public Result run() {
        Duration work = Duration.ofMillis(timeLimitMs());
        try {
            return send(ReplyWhen.END, work);
        } catch (UnknownOutcomeException e) {
            if (Thread.currentThread().isInterrupted() || !calls.channels.hasConnected()) {
                throw e;
            }
            return send(ReplyWhen.DECISION, Duration.ZERO);
        }
    }

    Result send(ReplyWhen when, Duration work) {
        if (xid == null) {
            if (key.isEmpty()) {
                calls.router.xidClock.askOnce(calls);
            }
            makeXid();
        }
        Result result = submit(when, work);
        if (calls.ownXids.isAborted(xid) && !key.isEmpty()) {
            makeXid();
            result = submit(when, work);
        }
        if (calls.ownXids.isAborted(xid) && when == ReplyWhen.SUBMITTED) {
            throw new AbortedException(result);
        }
        return result;
    }

    private void makeXid() {
        xid = calls.ownXids.add(Xids.nextForSaga(calls.router.xidClock.nowMs(), timeLimitMs));
    }

    private Result submit(ReplyWhen when, Duration work) {
        Duration limit = calls.deadline.plus(work);
        Predicate<TransactionStatus> isAnswer = status -> when == ReplyWhen.SUBMITTED || Calls.hasOutcome(status);
        if (!references.isEmpty()) {
            WebSagaRequest web = WebSagaRequest.newBuilder()
                    .setSaga(request(when)).setKeepAborted(keepsAborted).addAllReferences(references.values()).build();
            return new Result(calls.call(WebStepsGrpc.getRunSagaMethod(), web, xid, limit, work, isAnswer));
        }
        if (keepsAborted) {
            SagaRequest kept = SagaRequest.newBuilder().setSaga(request(when)).setKeepAborted(true).build();
            return new Result(calls.call(SagasGrpc.getRunMethod(), kept, xid, limit, work, isAnswer));
        }
        return new Result(calls.call(TransactionsGrpc.getRunSagaMethod(), request(when), xid, limit, work, isAnswer));
    }

    private RunSagaRequest request(ReplyWhen when) {
        RunSagaRequest.Builder request = RunSagaRequest.newBuilder().setSenderCommits(senderCommits)
                .setXid(Xids.toBytes(xid)).setKey(key).setTimeLimitMs(timeLimitMs).setReplyWhen(when);
        steps.forEach(step -> request.addSteps(step.message.build()));
        return request.build();
    }

    /** A step of a saga, and its options. */
    public final class Step {
        private final SagaStep.Builder message;

        private Step(SagaStep.Builder message) {
            this.message = message;
        }

        /** Steps are numbered from 1, in the order in which they were added. */
        public int number() {
            return message.getNumber();
        }

        /** Follows only these steps. Without any, it runs at once. */
        public Step after(Step... earlier) {
            List<Integer> numbers = new ArrayList<>();
            for (Step step : earlier) {
                if (!steps.contains(step)) {
                    throw new IllegalArgumentException("step " + step.number() + " belongs to another saga");
                }
                numbers.add(step.number());
            }
            return after(numbers);
        }

        /** Follows only the steps with these numbers. */
        public Step after(List<Integer> numbers) {
            requireUnsent();
            message.clearAfter().addAllAfter(numbers);
            return this;
        }

        /**
         * Puts values of earlier results into the payload of a web step: {@code Map.of("charge", "1/id")} sets
         * {@code charge} to the {@code id} of step 1. Even with an empty map, it is not searched for {@code $result}.
         */
        public Step references(Map<String, String> sources) {
            requireUnsent();
            StepReferences.Builder all = StepReferences.newBuilder().setStep(number());
            new TreeMap<>(sources).forEach((to, source) -> all.addValuesBuilder().setTo(to).setSource(source));
            references.put(number(), all.build());
            return this;
        }

        /** The pause after the first error, which doubles up to the longest one. Not for the pivot. */
        public Step retry(Duration firstPause, Duration longestPause) {
            requireUnsent();
            message.getRetryBuilder()
                    .setFirstPauseMs(Calls.millis(firstPause)).setLongestPauseMs(Calls.millis(longestPause));
            return this;
        }

        /** The saga is aborted if the step is not done this long after its turn has come. */
        public Step giveUpAfter(Duration time) {
            requireUnsent();
            message.getRetryBuilder().setGiveUpAfterMs(Calls.millis(time));
            return this;
        }
    }
}
