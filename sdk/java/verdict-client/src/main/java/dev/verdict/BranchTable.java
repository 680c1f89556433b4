package dev.verdict;

import dev.verdict.Rules.Answer;
import dev.verdict.Rules.Plan;
import dev.verdict.Rules.Request;
import dev.verdict.Rules.Row;
import dev.verdict.Rules.Work;
import dev.verdict.internal.db.LocalTransaction;
import dev.verdict.internal.participant.BranchLocks;
import dev.verdict.v1.BranchId;
import dev.verdict.v1.OnePhaseRequest;
import dev.verdict.v1.OnePhaseResponse;
import dev.verdict.v1.PrepareRequest;
import dev.verdict.v1.PrepareResponse;
import dev.verdict.v1.Reason;
import dev.verdict.v1.RecoverRequest;
import dev.verdict.v1.RecoverResponse;
import dev.verdict.v1.SettleRequest;
import dev.verdict.v1.SettleResponse;
import dev.verdict.v1.Stamp;
import dev.verdict.v1.StepContext;
import dev.verdict.v1.Vote;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLTimeoutException;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.BiFunction;
import java.util.stream.Stream;
import javax.sql.DataSource;

/**
 * Makes a service with a PostgreSQL, MariaDB or MySQL database a participant. It records the state of each branch in
 * the same local transaction as the work, so either both are durable or neither is. All SDKs have the same tables.
 */
public final class BranchTable implements Participant {
    private static final int MAX_RETRIES = 10;
    private static final long HOUR_MS = 3_600_000;
    private static final long NEVER = Long.MAX_VALUE;

    /** A request of any kind. */
    private record Call(Request request, Stamp stamp, BranchId id, BranchCall branch, boolean retriable, long voteByMs,
            BiFunction<Row, Boolean, Plan> rule) {
        Call(Request request, Stamp stamp, BranchId id, BranchCall branch, boolean retriable, long voteByMs) {
            this(request, stamp, id, branch, retriable, voteByMs,
                    (row, expired) -> Rules.plan(request, Rules.requireOwner(row, branch.resource()), expired));
        }

        boolean canRefuse() {
            return (request == Request.PREPARE || request == Request.COMMIT_ONE_PHASE) && !retriable;
        }
    }

    private final Store store;
    private final BranchHandler handler;
    private final BranchLocks locks = new BranchLocks();
    private final FailureLog failures = new FailureLog();
    private Stamp seen = Stamp.getDefaultInstance();
    private long purgeAtMs;

    private BranchTable(Store store, BranchHandler handler) {
        this.store = store;
        this.handler = handler;
    }

    /**
     * Creates missing tables, and migrates those of an earlier release.
     *
     * @param source should be a pool, and must not take part in JTA. Each running call borrows one connection.
     * @throws SQLException also if the server's settings do not make a commit durable
     */
    public static BranchTable open(DataSource source, BranchHandler handler) throws SQLException {
        return new BranchTable(Store.open(source), Objects.requireNonNull(handler));
    }

    /** Like {@link #open(DataSource, BranchHandler)}, for steps of sagas. */
    public static BranchTable open(DataSource source, StepHandler steps) throws SQLException {
        Objects.requireNonNull(steps);
        return open(source, new BranchHandler() {
            @Override
            public Reservation reserve(Connection db, BranchCall step) throws Exception {
                return Reservation.done(steps.run(db, step));
            }

            @Override
            public void confirm(Connection db, BranchCall step) {
                // The step has taken effect already.
            }

            @Override
            public void cancel(Connection db, BranchCall step) throws Exception {
                steps.undo(db, step);
            }
        });
    }

    @Override
    public PrepareResponse prepare(PrepareRequest request) throws Exception {
        BranchCall branch = describe(request.getBranch(), request.getResource(), new Payload(request.getPayload()),
                request.hasStep() ? request.getStep() : null);
        long timeoutMs = request.getVoteTimeoutMs();
        long voteByMs = timeoutMs > 0 && timeoutMs < NEVER / 2 ? Calls.nowMillis() + timeoutMs : NEVER;
        Answer answer = answer(new Call(Request.PREPARE, request.getStamp(), request.getBranch(), branch,
                request.getStep().getRetriable(), voteByMs));
        PrepareResponse.Builder reply = PrepareResponse.newBuilder()
                .setVote(answer.vote()).setResult(answer.result()).setNoConfirm(answer.noConfirm());
        return (answer.reason() == null ? reply : reply.setReason(answer.reason())).build();
    }

    @Override
    public SettleResponse commit(SettleRequest request) throws Exception {
        return settle(Request.COMMIT, request);
    }

    @Override
    public SettleResponse rollback(SettleRequest request) throws Exception {
        return settle(Request.ROLLBACK, request);
    }

    private SettleResponse settle(Request kind, SettleRequest request) throws Exception {
        BranchCall branch =
                describe(request.getBranch(), request.getResource(), new Payload(request.getPayload()), null);
        Answer answer = answer(new Call(kind, request.getStamp(), request.getBranch(), branch, false, NEVER));
        SettleResponse.Builder reply = SettleResponse.newBuilder().setSettlement(answer.settlement());
        return (answer.reason() == null ? reply : reply.setReason(answer.reason())).build();
    }

    @Override
    public OnePhaseResponse commitOnePhase(OnePhaseRequest request) throws Exception {
        return Listing.isAskedBy(request) ? listRecords(request, Store::listRecords) : conclude(request);
    }

    OnePhaseResponse listRecords(OnePhaseRequest request, Listing.Reader reader) throws Exception {
        // The fence stores the stamp, so the cluster from before the restore adds no record afterwards.
        conclude(request);
        List<Listing.Listed> records = reader.read(store, Listing.parse(request.getPayload()));
        // Read last, the horizon covers each record that was deleted meanwhile.
        return OnePhaseResponse.newBuilder().setConclusion(OnePhaseResponse.Conclusion.COMMITTED)
                .setResult(Listing.writePage(store.readHorizonMs(), records)).build();
    }

    private OnePhaseResponse conclude(OnePhaseRequest request) throws Exception {
        BranchCall branch = describe(request.getBranch(), request.getResource(), new Payload(request.getPayload()),
                request.hasStep() ? request.getStep() : null);
        Request kind = Request.of(request);
        Answer answer = answer(new Call(
                kind, request.getStamp(), request.getBranch(), branch, request.getStep().getRetriable(), NEVER));
        OnePhaseResponse.Builder reply = OnePhaseResponse.newBuilder().setResult(answer.result()).setConclusion(
                answer.vote() == Vote.REFUSED
                        ? OnePhaseResponse.Conclusion.FENCED : OnePhaseResponse.Conclusion.COMMITTED);
        return (answer.reason() == null ? reply : reply.setReason(answer.reason())).build();
    }

    @Override
    public RecoverResponse recover(RecoverRequest request) throws SQLException {
        return RecoverResponse.newBuilder().addAllPrepared(store.listPrepared()).build();
    }

    /**
     * Writes {@code wanted}, which may be null, if the branch has no record. Returns its record afterwards, or null.
     *
     * @param unlessExpired a branch behind the horizon has none, because its records may be partly deleted
     */
    Row recordOnce(Stamp stamp, BranchId id, Row wanted, boolean unlessExpired) throws Exception {
        AtomicReference<Row> found = new AtomicReference<>();
        // Like an outcome, it cannot refuse, and any leader may cause it.
        answer(new Call(Request.COMMIT, stamp, id, describe(id, "", Payload.EMPTY, null), false, NEVER,
                (row, expired) -> {
                    boolean isNew = row.state() == Rules.State.UNKNOWN;
                    found.set(expired && unlessExpired ? null : isNew ? wanted : row);
                    return new Plan(Work.NONE, isNew ? found.get() : null, null);
                }));
        return found.get();
    }

    private static BranchCall describe(BranchId id, String resource, Payload payload, StepContext step) {
        Map<Integer, Payload> results = step == null ? Map.of() : Payload.byNumber(step.getResultsList());
        return new BranchCall(Xids.fromBytes(id.getXid()), id.getNumber(), resource, payload, step != null, results);
    }

    private Answer answer(Call call) throws Exception {
        if (call.stamp().getCluster().size() != 16) {
            throw new IllegalArgumentException("the request has no stamp with the id of its cluster");
        }
        Answer answer = locks.runAlone(call.id(), () -> repeatAttempts(call));
        purge();
        return answer;
    }

    private Answer repeatAttempts(Call call) throws Exception {
        // The answer of the service's reserve, if its work was rolled back.
        Answer known = null;
        int retries = 0;
        while (true) {
            try {
                Attempt attempt = attempt(call, known);
                switch (attempt.next()) {
                    case REPLY -> {
                        return attempt.answer();
                    }
                    case RECORD_ANSWER -> known = attempt.answer();
                    case SAVE_STAMP -> store.saveStamp(call.stamp());
                }
            } catch (Exception e) {
                Refusal refusal = findCause(e, Refusal.class);
                SQLException error = refusal == null ? findCause(e, SQLException.class) : null;
                if (error != null && store.isConflict(error) && retries < MAX_RETRIES
                        && Calls.nowMillis() < call.voteByMs()) {
                    retries++;
                    Thread.sleep(Calls.jitter(Math.min(2L << retries, 100), 0));
                    continue;
                }
                Reason reason = refusal != null ? refusal.reason() : error != null ? store.refusalFor(error) : null;
                // In a saga only a business reason refuses: after a timeout the step is repeated.
                if (reason == null || known != null || !call.canRefuse()
                        || error != null && reason.getRetryable() && call.branch().isStep()) {
                    throw e;
                }
                known = Answer.refused(reason);
            }
        }
    }

    /** Libraries such as Spring and Hibernate wrap exceptions. The limit ends a cycle. */
    static <T extends Throwable> T findCause(Throwable error, Class<T> type) {
        return Stream.iterate(error, Objects::nonNull, Throwable::getCause).limit(20)
                .filter(type::isInstance).map(type::cast).findFirst().orElse(null);
    }

    private enum Next { REPLY, RECORD_ANSWER, SAVE_STAMP }

    private record Attempt(Next next, Answer answer) {
    }

    /** One local transaction. Nothing is answered before its commit. */
    private Attempt attempt(Call call, Answer known) throws Exception {
        try (LocalTransaction db = LocalTransaction.begin(store.source)) {
            Store.Locked locked = store.lock(db, call.id());
            if (isNewStamp(locked.stamp(), call.stamp())) {
                return new Attempt(Next.SAVE_STAMP, null);
            }
            long horizonMs = admit(call, locked.stamp().getHorizonMs());
            long bornMs = Xids.timeMillis(call.branch().xid());
            Plan plan = call.rule().apply(locked.row(), bornMs < horizonMs);
            if (plan.work() == Work.RESERVE && known != null) {
                plan = Rules.record(known);
            } else if (plan.work() == Work.RESERVE) {
                Reservation reservation = reserve(db, call);
                if (reservation.kind == Reservation.Kind.READ_ONLY && call.request() == Request.PREPARE) {
                    return new Attempt(Next.RECORD_ANSWER, Answer.READ_ONLY);
                }
                plan = Rules.afterReserve(call.request(), reservation, call.branch());
            }
            if (plan.row() != null) {
                finishWork(db, call, locked.row(), plan);
                // The outcome may come again, and must not meet a record that was just deleted.
                store.save(db, call.id(), plan.row(), bornMs < horizonMs ? horizonMs + HOUR_MS : bornMs);
                db.commit();
            }
            return new Attempt(Next.REPLY, plan.answer());
        }
    }

    private Reservation reserve(LocalTransaction db, Call call) throws Exception {
        if (Calls.nowMillis() > call.voteByMs()) {
            throw new SQLTimeoutException("the database was busy until the vote timeout had passed");
        }
        store.mark(db);
        Reservation reservation = handler.reserve(db.guarded(), call.branch());
        store.checkMark(db, call.id());
        return Objects.requireNonNull(reservation, "reserve has returned null");
    }

    private void finishWork(LocalTransaction db, Call call, Row stored, Plan plan) throws Exception {
        if (plan.work() == Work.NONE) {
            return;
        }
        BranchCall branch = call.branch();
        boolean isNew = stored.state() == Rules.State.UNKNOWN;
        Map<Integer, Payload> results = new TreeMap<>(branch.results());
        Payload result = new Payload((isNew ? plan.row() : stored).result());
        if (!result.isEmpty()) {
            results.put(branch.number(), result);
        }
        // An outcome that the participant had to ask for comes without the payload.
        Payload payload = isNew ? branch.payload() : new Payload(stored.payload());
        BranchCall recorded = new BranchCall(branch.xid(), branch.number(), branch.resource(), payload, branch.isStep(),
                Collections.unmodifiableMap(results));
        store.mark(db);
        if (plan.work() == Work.CONFIRM) {
            handler.confirm(db.guarded(), recorded);
        } else {
            handler.cancel(db.guarded(), recorded);
        }
        store.checkMark(db, call.id());
    }

    /** Whether it is the first request of an incarnation. It throws for one that must not be answered. */
    private static boolean isNewStamp(Stamp stored, Stamp stamp) {
        if (!stored.getCluster().isEmpty() && !stored.getCluster().equals(stamp.getCluster())) {
            throw new IllegalStateException("the request is from another cluster than this participant belongs to");
        }
        if (stamp.getIncarnation() < stored.getIncarnation()) {
            throw new IllegalStateException("the request is from the time before the cluster was restored");
        }
        return stored.getCluster().isEmpty() || stamp.getIncarnation() > stored.getIncarnation();
    }

    /** Throws for the prepare of an earlier leader. Returns the latest horizon. */
    private synchronized long admit(Call call, long storedHorizonMs) {
        Stamp stamp = call.stamp();
        long term = stamp.getIncarnation() > seen.getIncarnation() ? 0 : seen.getTerm();
        // Any node may send an outcome, so only a prepare raises the term.
        if (call.request() == Request.PREPARE) {
            if (stamp.getTerm() < term) {
                throw new IllegalStateException("the request is from an earlier leader");
            }
            term = stamp.getTerm();
        }
        long horizonMs = Math.max(storedHorizonMs, Math.max(seen.getHorizonMs(), stamp.getHorizonMs()));
        seen = stamp.toBuilder().setTerm(term).setHorizonMs(horizonMs).build();
        return horizonMs;
    }

    /** Deletes records that the cluster will not ask for any more, once a second unless there are many. */
    private void purge() {
        long horizonMs;
        synchronized (this) {
            horizonMs = seen.getHorizonMs();
            if (horizonMs < purgeAtMs) {
                return;
            }
            purgeAtMs = horizonMs + 1000;
        }
        try {
            if (store.purge(horizonMs) >= Store.PURGE_BATCH) {
                synchronized (this) {
                    purgeAtMs = horizonMs;
                }
            }
            failures.recordSuccess("purge");
        } catch (SQLException e) {
            failures.recordFailure("purge", "could not delete records of ended branches, will retry", e);
        }
    }
}
