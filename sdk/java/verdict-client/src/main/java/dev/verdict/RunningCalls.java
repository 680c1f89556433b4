package dev.verdict;

import dev.verdict.internal.Texts;
import dev.verdict.internal.Threads;
import dev.verdict.v1.Ask;
import dev.verdict.v1.BranchId;
import dev.verdict.v1.NotAnswered;
import dev.verdict.v1.OnePhaseRequest;
import dev.verdict.v1.PrepareRequest;
import dev.verdict.v1.Reply;
import dev.verdict.v1.Stamp;
import io.grpc.Status;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;

/**
 * The calls that participants have accepted and not yet answered. A repeat joins the equal call. Nothing cancels one.
 *
 * <p>Work, outcomes and Recover have separate threads: all work may be waiting for a lock that an outcome releases, and
 * with Recover the leader sees that a busy participant is alive.
 */
final class RunningCalls {
    static final int DEFAULT_THREADS = 16;
    /** Less than the credit of a stream, so that repeats and Recover always arrive. */
    private static final int MAX_CALLS = 4000;
    /** A stream does not tell which repeats the cluster has given up, so the older ones are dropped. */
    private static final int MAX_REPLIES = 64;

    /** What the requests of all kinds have. {@code subject} is equal in repeats. */
    private record Key(Ask.BodyCase kind, String resource, List<Object> subject) {
    }

    private static final class Call {
        private final List<Consumer<Reply>> receivers = new ArrayList<>();
        private Ask ask;
        private long arrivedMs;
    }

    private final Map<String, Participant> participants;
    private final ThreadPoolExecutor work;
    private final ThreadPoolExecutor outcomes;
    private final ThreadPoolExecutor scans;
    private final Map<Key, Call> joinable = new HashMap<>();
    /** By resource and cluster. */
    private final Map<List<Object>, Stamp> newest = new HashMap<>();
    private final FailureLog failures = new FailureLog();
    private boolean stopping;

    RunningCalls(Map<String, Participant> participants, int threads) {
        this.participants = participants;
        work = makePool("verdict-work", threads);
        outcomes = makePool("verdict-outcome", threads);
        scans = makePool("verdict-recover", Math.min(threads, participants.size()));
    }

    private static ThreadPoolExecutor makePool(String name, int threads) {
        ThreadPoolExecutor pool = new ThreadPoolExecutor(
                threads, threads, 1, TimeUnit.MINUTES, new LinkedBlockingQueue<>(), task -> Threads.daemon(name, task));
        pool.allowCoreThreadTimeOut(true);
        return pool;
    }

    /** Never blocks. The receiver gets one reply, without an id. Returns whether the request has joined another. */
    boolean submit(Ask ask, Consumer<Reply> receiver) {
        Key key = keyOf(ask);
        Consumer<Reply> turnedAway = receiver;
        String obstacle;
        boolean joined = false;
        synchronized (this) {
            obstacle = findObstacle(key, ask);
            if (obstacle == null) {
                joined = joinable.containsKey(key);
                Call call = joinable.computeIfAbsent(key, absent -> new Call());
                // If it still waits, it starts with the latest term and vote timeout.
                if (!joined || !ask.hasCommit() && !ask.hasRollback()) {
                    call.ask = ask;
                }
                call.arrivedMs = Calls.nowMillis();
                call.receivers.add(receiver);
                if (!joined) {
                    boolean isWork = ask.hasPrepare() || ask.hasCommitOnePhase();
                    (isWork ? work : ask.hasRecover() ? scans : outcomes).execute(() -> run(key, call));
                }
                turnedAway = call.receivers.size() > MAX_REPLIES ? call.receivers.remove(1) : null;
                obstacle = "the call is still running, and a later repeat gets its reply";
            }
        }
        if (turnedAway != null) {
            turnedAway.accept(notAnswered(obstacle));
        }
        return joined;
    }

    private String findObstacle(Key key, Ask ask) {
        if (key == null) {
            return "this participant does not know the request: update it";
        }
        if (!participants.containsKey(key.resource())) {
            return "no resource " + key.resource() + " here, only " + participants.keySet();
        }
        if (!joinable.containsKey(key) && stopping) {
            return "the participant is stopping";
        }
        if (!joinable.containsKey(key) && joinable.size() >= MAX_CALLS && !ask.hasRecover()) {
            return "the participant has " + MAX_CALLS + " unfinished calls";
        }
        return checkStamp(key, ask);
    }

    /** A participant does not see the stamp of a repeat, so the order of stamps is also checked here. */
    private String checkStamp(Key key, Ask ask) {
        if (ask.hasRecover()) {
            return null;
        }
        Stamp stamp = stampOf(ask);
        List<Object> sender = List.of(key.resource(), stamp.getCluster());
        Stamp seen = newest.getOrDefault(sender, Stamp.getDefaultInstance());
        if (stamp.getIncarnation() < seen.getIncarnation()) {
            return "the request is from the time before the cluster was restored";
        }
        boolean isRestored = stamp.getIncarnation() > seen.getIncarnation();
        if (ask.hasPrepare() && !isRestored && stamp.getTerm() < seen.getTerm()) {
            return "the request is from an earlier leader";
        }
        if (ask.hasPrepare() || isRestored) {
            newest.put(sender, ask.hasPrepare() ? stamp : stamp.toBuilder().clearTerm().build());
        }
        return null;
    }

    private void run(Key key, Call call) {
        Ask ask;
        String obstacle;
        long waitedMs;
        synchronized (this) {
            ask = call.ask;
            obstacle = checkStamp(key, ask);
            waitedMs = Calls.nowMillis() - call.arrivedMs;
            if (ask.hasRecover()) {
                // Its list may lack a branch that is prepared from now on.
                joinable.remove(key);
            }
        }
        Reply reply = notAnswered("the participant failed with an error of the virtual machine");
        try {
            reply = obstacle != null ? notAnswered(obstacle) : answer(participants.get(key.resource()), ask, waitedMs);
            if (!reply.hasNotAnswered() && failures.recordSuccess(key)) {
                Calls.LOG.log(System.Logger.Level.INFO, "answered " + describe(key) + " after failures");
            }
        } catch (Exception e) {
            failures.recordFailure(key, "did not answer " + describe(key) + ", it will come again", e);
            reply = notAnswered(Bounds.replyText(e));
        } finally {
            synchronized (this) {
                joinable.remove(key, call);
            }
            for (Consumer<Reply> receiver : call.receivers) {
                receiver.accept(reply);
            }
        }
    }

    private static String describe(Key key) {
        String branch = key.subject().size() > 1 && key.subject().get(1) instanceof BranchId id
                && id.getXid().size() == 16 ? " for " + Xids.fromBytes(id.getXid()) + "/"
                        + Integer.toUnsignedString(id.getNumber()) : "";
        return key.kind() + " of " + key.resource() + branch;
    }

    private static Reply answer(Participant participant, Ask ask, long waitedMs) throws Exception {
        Reply.Builder reply = Reply.newBuilder();
        switch (ask.getBodyCase()) {
            case PREPARE -> {
                PrepareRequest request = ask.getPrepare();
                long timeoutMs = request.getVoteTimeoutMs();
                if (timeoutMs > 0 && waitedMs >= timeoutMs) {
                    return notAnswered("the participant was busy until the vote timeout had passed");
                }
                long leftMs = timeoutMs > 0 ? timeoutMs - waitedMs : timeoutMs;
                reply.setPrepare(participant.prepare(request.toBuilder().setVoteTimeoutMs(leftMs).build()));
            }
            case COMMIT -> reply.setSettle(participant.commit(ask.getCommit()));
            case ROLLBACK -> reply.setSettle(participant.rollback(ask.getRollback()));
            case COMMIT_ONE_PHASE -> reply.setCommitOnePhase(participant.commitOnePhase(ask.getCommitOnePhase()));
            case RECOVER -> reply.setRecover(participant.recover(ask.getRecover()));
            case BODY_NOT_SET -> throw new IllegalArgumentException("the request is empty");
        }
        return reply.build();
    }

    private static Reply notAnswered(String text) {
        NotAnswered.Builder error = NotAnswered.newBuilder().setCode(Status.Code.UNAVAILABLE.value());
        return Reply.newBuilder().setNotAnswered(error.setText(Texts.shorten(text))).build();
    }

    private static Stamp stampOf(Ask ask) {
        return switch (ask.getBodyCase()) {
            case PREPARE -> ask.getPrepare().getStamp();
            case COMMIT -> ask.getCommit().getStamp();
            case ROLLBACK -> ask.getRollback().getStamp();
            case COMMIT_ONE_PHASE -> ask.getCommitOnePhase().getStamp();
            case RECOVER, BODY_NOT_SET -> ask.getRecover().getStamp();
        };
    }

    private static Key keyOf(Ask ask) {
        Ask.BodyCase kind = ask.getBodyCase();
        Stamp sender = stampOf(ask).toBuilder().clearTerm().clearHorizonMs().build();
        return switch (kind) {
            case PREPARE -> new Key(kind, ask.getPrepare().getResource(), List.of(
                    sender, ask.getPrepare().getBranch(), ask.getPrepare().getStep().getRetriable()));
            case COMMIT -> new Key(kind, ask.getCommit().getResource(), List.of(sender, ask.getCommit().getBranch()));
            case ROLLBACK ->
                new Key(kind, ask.getRollback().getResource(), List.of(sender, ask.getRollback().getBranch()));
            case COMMIT_ONE_PHASE -> {
                OnePhaseRequest request = ask.getCommitOnePhase();
                yield new Key(kind, request.getResource(), List.of(sender, request.getBranch(), request.getFence(),
                        request.getStep().getByHand(), request.getStep().getRetriable()));
            }
            case RECOVER -> new Key(kind, ask.getRecover().getResource(), List.of(sender));
            case BODY_NOT_SET -> null;
        };
    }

    /** Accepts no more calls, and waits for the end of the others. */
    void stop() throws InterruptedException {
        List<ThreadPoolExecutor> pools = List.of(work, outcomes, scans);
        synchronized (this) {
            stopping = true;
            pools.forEach(ThreadPoolExecutor::shutdown);
        }
        for (ThreadPoolExecutor pool : pools) {
            while (!pool.awaitTermination(10, TimeUnit.SECONDS)) {
                Calls.LOG.log(System.Logger.Level.WARNING, "still waiting for calls of " + participants.keySet());
            }
        }
    }
}
