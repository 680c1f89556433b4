package dev.verdict;

import com.google.protobuf.ByteString;
import dev.verdict.Intentions.Intention;
import dev.verdict.Rules.Request;
import dev.verdict.Rules.Row;
import dev.verdict.Rules.State;
import dev.verdict.internal.participant.BranchLocks;
import dev.verdict.v1.BranchId;
import dev.verdict.v1.OnePhaseRequest;
import dev.verdict.v1.OnePhaseResponse;
import dev.verdict.v1.PrepareRequest;
import dev.verdict.v1.PrepareResponse;
import dev.verdict.v1.RecoverRequest;
import dev.verdict.v1.RecoverResponse;
import dev.verdict.v1.SettleRequest;
import dev.verdict.v1.SettleResponse;
import dev.verdict.v1.Stamp;
import dev.verdict.v1.StepContext;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.Callable;
import javax.sql.DataSource;

/**
 * A step, pivot or retriable step whose effect is outside the database, such as a charge at a provider with idempotency
 * keys. It records its intention, calls, and records the answer. No transaction is open during a call. A call without
 * an answer is repeated before its undo or fence, so a cancel can cause a charge and its refund.
 */
public final class ExternalStep implements Participant {
    /** See {@link Options#connect}. */
    @FunctionalInterface
    public interface Connect {
        /** Throws if the provider cannot be reached. */
        void connect(BranchCall step) throws Exception;
    }

    /** {@link #connect}, {@link #withoutUndo} and {@link #safeUndo} do not apply to a pivot or retriable step. */
    public static final class Options {
        private Connect connect;
        private boolean hasUndo = true;
        private boolean safeUndo;
        private long keyLifetimeMs = Duration.ofHours(23).toMillis();
        private long attempts = Long.MAX_VALUE;
        private boolean undoEarlier;

        private Options() {
        }

        /** Runs before the first call, and must have no effect. While it throws, an abort calls nothing. */
        public Options connect(Connect function) {
            connect = Objects.requireNonNull(function);
            return this;
        }

        /** An abort neither undoes nor repeats a call. If it has no answer, a warning says it may have happened. */
        public Options withoutUndo() {
            hasUndo = false;
            return this;
        }

        /**
         * At an abort, a call without an answer is not repeated, and the undo gets an empty result. The provider must
         * then ignore a call that comes late.
         */
        public Options safeUndo() {
            safeUndo = true;
            return this;
        }

        /** The step is parked if its call or undo was first tried longer ago. The default is 23 hours. */
        public Options keyLifetime(Duration time) {
            keyLifetimeMs = positive("keyLifetime", Calls.millis(time));
            return this;
        }

        /** The step is parked when its call or undo has failed this often in this process. The default is no limit. */
        public Options attempts(int count) {
            attempts = positive("attempts", count);
            return this;
        }

        /** An abort undoes the earlier steps while this one is parked. */
        public Options undoEarlierWhenParked() {
            undoEarlier = true;
            return this;
        }

        private static long positive(String name, long value) {
            if (value <= 0) {
                throw new IllegalArgumentException(name + " must be positive");
            }
            return value;
        }
    }

    /** A request of any kind. {@code intention} is null unless it may start the call. */
    private record Call(
            Request request, Stamp stamp, BranchId id, String resource, boolean retriable, Intention intention) {
        BranchCall describe(ByteString payload, Map<Integer, Payload> results) {
            return new BranchCall(
                    Xids.fromBytes(id.getXid()), id.getNumber(), resource, new Payload(payload), true, results);
        }
    }

    private final BranchTable table;
    private final Intentions intentions;
    private final ExternalHandler handler;
    private final BranchLocks locks = new BranchLocks();
    private final Connect connect;
    private final boolean hasUndo;
    private final boolean undoNeedsAnswer;
    private final Bounds bounds;

    private ExternalStep(BranchTable table, ExternalHandler handler, Options options) {
        this.table = table;
        this.handler = handler;
        intentions = new Intentions(table);
        connect = options.connect;
        hasUndo = options.hasUndo;
        undoNeedsAnswer = hasUndo && !options.safeUndo;
        bounds = new Bounds(options.keyLifetimeMs, options.attempts, options.undoEarlier);
    }

    /** The default options. */
    public static Options options() {
        return new Options();
    }

    /** The data source is as for {@link BranchTable#open(DataSource, BranchHandler)}. */
    public static ExternalStep open(DataSource source, ExternalHandler handler) throws SQLException {
        return open(source, handler, options());
    }

    /** Opens a step with options. Later changes to them have no effect. */
    public static ExternalStep open(DataSource source, ExternalHandler handler, Options options) throws SQLException {
        Objects.requireNonNull(handler);
        return new ExternalStep(BranchTable.open(source, new StepHandler() {
            /** The table gets here only for a branch without a record, which must not be called. */
            @Override
            public Payload run(Connection db, BranchCall step) throws Refusal {
                throw new Refusal(step.isStep() && fits(step.number()) ? "the step was already undone or fenced"
                        : step.resource() + " takes part only as a step of a saga, with a number below "
                                + Intentions.NEXT_PART, "");
            }

            @Override
            public void undo(Connection db, BranchCall step) {
                // The provider was called before this transaction began.
            }
        }), handler, options);
    }

    private static boolean fits(int number) {
        return number >= 0 && number < Intentions.NEXT_PART;
    }

    @Override
    public PrepareResponse prepare(PrepareRequest request) throws Exception {
        StepContext step = request.getStep();
        Intention intention = request.hasStep() ? new Intention(request.getPayload(), step.getResultsList()) : null;
        return answer(new Call(Request.PREPARE, request.getStamp(), request.getBranch(), request.getResource(),
                step.getRetriable(), intention), () -> table.prepare(request));
    }

    @Override
    public SettleResponse commit(SettleRequest request) throws Exception {
        return answer(settlement(Request.COMMIT, request), () -> table.commit(request));
    }

    @Override
    public SettleResponse rollback(SettleRequest request) throws Exception {
        SettleResponse reply = answer(settlement(Request.ROLLBACK, request), () -> table.rollback(request));
        if (reply.hasReason()) {
            return reply;
        }
        Row row = table.recordOnce(request.getStamp(), request.getBranch(), null, false);
        if (row == null || row.state() != State.UNDONE) {
            // The cluster then repeats the undo if it knows that the step is done.
            return withReason(reply, "VERDICT_NO_RECORD");
        }
        // The cluster then shows that the step is not undone.
        return hasUndo ? reply : withReason(reply, "VERDICT_NO_UNDO");
    }

    private static SettleResponse withReason(SettleResponse reply, String text) {
        return reply.toBuilder().setReason(Refusal.makeReason(text, "", false)).build();
    }

    private static Call settlement(Request kind, SettleRequest request) {
        return new Call(kind, request.getStamp(), request.getBranch(), request.getResource(), false, null);
    }

    @Override
    public OnePhaseResponse commitOnePhase(OnePhaseRequest request) throws Exception {
        if (Listing.isAskedBy(request)) {
            return table.listRecords(request, Intentions::listSteps);
        }
        Request kind = Request.of(request);
        StepContext step = request.getStep();
        Intention intention = request.hasStep() && kind == Request.COMMIT_ONE_PHASE
                ? new Intention(request.getPayload(), step.getResultsList()) : null;
        return answer(new Call(kind, request.getStamp(), request.getBranch(), request.getResource(),
                step.getRetriable(), intention), () -> table.commitOnePhase(request));
    }

    /** Such a step never waits for an outcome. */
    @Override
    public RecoverResponse recover(RecoverRequest request) {
        return RecoverResponse.getDefaultInstance();
    }

    /** Brings the step's record up to date with the provider. Then the branch table gives the answer. */
    private <T> T answer(Call call, Callable<T> fromTable) throws Exception {
        return locks.runAlone(call.id(), () -> {
            Row row = table.recordOnce(call.stamp(), call.id(), null, false);
            if (row == null && fits(call.id().getNumber()) && call.request() != Request.COMMIT) {
                connectFirst(call);
                Intention intention = call.intention() == null ? intentions.prevent(call.stamp(), call.id())
                        : intentions.write(call.stamp(), call.id(), call.intention());
                if (intention != null && call.request() != Request.FENCE_BY_HAND) {
                    row = call.request() == Request.ROLLBACK && !undoNeedsAnswer ? assumeDone(call, intention)
                            : callProvider(call, intention);
                }
            }
            if (row != null && row.state() == State.PREPARED) {
                throw new IllegalStateException("branch " + call.describe(row.payload(), Map.of()).id()
                        + " was prepared by a branch table, which has to finish it");
            }
            if (row != null && Rules.plan(call.request(), row, false).work() == Rules.Work.CANCEL) {
                undo(call, row);
            }
            return fromTable.call();
        });
    }

    private void connectFirst(Call call) throws Exception {
        Intention wanted = call.intention();
        if (connect != null && wanted != null && call.request() == Request.PREPARE
                && intentions.isNew(call.stamp(), call.id())) {
            connect.connect(call.describe(wanted.payload(), Payload.byNumber(wanted.results())));
        }
    }

    /** The record bars further calls, and gives each attempt of the undo the same arguments. */
    private Row assumeDone(Call call, Intention intention) throws Exception {
        if (!hasUndo) {
            Calls.LOG.log(System.Logger.Level.WARNING, "step " + call.describe(intention.payload(), Map.of()).id()
                    + " may have happened: its saga is aborted, and it has no answer and no undo");
        }
        Row done = new Row(State.DONE, intention.payload(), null, ByteString.EMPTY);
        return table.recordOnce(call.stamp(), call.id(), done, false);
    }

    /** Returns the step's record. Another process may have written it meanwhile. */
    private Row callProvider(Call call, Intention intention) throws Exception {
        BranchCall step = call.describe(intention.payload(), Payload.byNumber(intention.results()));
        long sinceMs = intentions.firstCallMs(call.stamp(), call.id(), intention);
        // Another process may have answered an abort while this one waited.
        Row known = undoNeedsAnswer ? null : table.recordOnce(call.stamp(), call.id(), null, false);
        if (known != null) {
            return known;
        }
        Row answer = bounds.attempt(step.id(), sinceMs, !undoNeedsAnswer, () -> callOnce(call, step));
        if (answer.result().size() > Rules.MAX_RESULT_BYTES) {
            answer = dropResult(call, step, answer);
        }
        Row row = table.recordOnce(call.stamp(), call.id(), answer, false);
        if (row.state() == State.ROLLED_BACK && answer.state() != State.REFUSED) {
            throw new IllegalStateException(
                    "step " + step.id() + " took effect while it was finished by hand: check it at the provider");
        }
        return row;
    }

    private Row callOnce(Call call, BranchCall step) throws Exception {
        try {
            ByteString result = Objects.requireNonNull(handler.call(step), "call has returned null").data;
            boolean isFinal = call.request() == Request.COMMIT_ONE_PHASE || call.request() == Request.FENCE;
            return isFinal ? new Row(State.COMMITTED, ByteString.EMPTY, null, result)
                    : new Row(State.DONE, step.payload().data, null, result);
        } catch (Exception e) {
            Refusal refusal = BranchTable.findCause(e, Refusal.class);
            if (refusal == null) {
                throw e;
            }
            if (call.retriable()) {
                throw new IllegalStateException("a retriable step cannot refuse, and is repeated: " + refusal, e);
            }
            return refused(refusal);
        }
    }

    /** The call has taken effect, so it can refuse only after its undo. */
    private Row dropResult(Call call, BranchCall step, Row answer) throws Exception {
        Refusal tooLong = Rules.refuseResult(answer.result());
        if (answer.state() == State.COMMITTED || !hasUndo) {
            Calls.LOG.log(System.Logger.Level.ERROR,
                    "dropped the result of step " + step.id() + ", which cannot be undone: " + tooLong.getMessage());
            return new Row(answer.state(), answer.payload(), null, ByteString.EMPTY);
        }
        undo(call, answer);
        return refused(tooLong);
    }

    private static Row refused(Refusal refusal) {
        return new Row(State.REFUSED, ByteString.EMPTY, refusal.reason(), ByteString.EMPTY);
    }

    private void undo(Call call, Row row) throws Exception {
        if (!hasUndo) {
            return;
        }
        BranchCall step = call.describe(row.payload(), Map.of(call.id().getNumber(), new Payload(row.result())));
        String key = step.id() + "/undo";
        bounds.attempt(key, intentions.firstUndoMs(call.stamp(), call.id()), false, () -> {
            handler.undo(step, key);
            return null;
        });
    }
}
