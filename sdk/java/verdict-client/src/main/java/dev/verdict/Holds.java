package dev.verdict;

import com.google.protobuf.ByteString;
import dev.verdict.internal.Threads;
import dev.verdict.v1.HoldRequest;
import dev.verdict.v1.HoldResponse;
import dev.verdict.v1.HoldsGrpc;
import io.grpc.ClientCall;
import io.grpc.ConnectivityState;
import io.grpc.Metadata;
import io.grpc.Status;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.lang.ref.WeakReference;
import java.util.EnumSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;

/**
 * Tells the cluster that this application is alive, while slow transactions have keys or may have prepared branches.
 * It has a thread and connections of its own. The thread polls, so a commit never has to wake it.
 */
final class Holds {
    /** The time before the first hold, and between two. */
    private static final long EVERY_MS = 400;
    private static final long CALL_TIMEOUT_MS = 1000;
    private static final int XIDS_PER_CALL = 4096;
    /** Other code may have the xid of a dropped handle. This is the default of {@code timeouts.grace}. */
    private static final long LINGER_MS = 90_000;
    private static final int MAX_LINGERING = 1024;
    /** A firewall may forget an idle connection, which would then swallow the holds. */
    private static final long MAX_IDLE_MS = 30_000;
    private static final long MAX_WARM_UP_MS = 3000;
    /** The first connection of a JVM can take as long as the leader waits for a hold, so no branch prepares before. */
    private static final CountDownLatch WARM = new CountDownLatch(1);

    private record Held(long sinceMs, WeakReference<HeldXid> handle, boolean lingers) {
        /** The first hold is not put off when the xid is added again. */
        Held keepTime(Held next) {
            return new Held(sinceMs, next.handle, next.lingers);
        }
    }

    private final Channels channels;
    private final Router router;
    private final Map<UUID, Held> held = new ConcurrentHashMap<>();
    /** Until when overloaded nodes want no holds. */
    private final Map<String, Long> pauses = new ConcurrentHashMap<>();
    /** Nodes that have not replied since their last hold. */
    private final Set<String> unanswered = ConcurrentHashMap.newKeySet();
    private final Redials redials;
    private final Thread thread = Threads.daemon("verdict-holds", this::run);
    private volatile boolean isStarted;
    private volatile boolean isStopped;

    Holds(Channels channels, Router router) {
        this.channels = channels;
        this.router = router;
        redials = new Redials(channels, router);
    }

    /** Returns false if no holds can be sent. */
    boolean ensureRunning() {
        if (!isStarted) {
            startThread();
        }
        return !isStopped;
    }

    private synchronized void startThread() {
        try {
            if (!isStarted && !isStopped) {
                thread.start();
            }
        } catch (OutOfMemoryError | SecurityException e) {
            isStopped = true;
            Calls.LOG.log(Level.WARNING, "could not start the thread for holds. If this process dies, its prepared "
                    + "branches keep their locks for timeouts.grace: " + e);
        }
        isStarted = true;
    }

    /** {@code lingers}: the holds go on for a while after the handle has become garbage. */
    void add(HeldXid hold, boolean lingers) {
        if (!isStopped) {
            try {
                WARM.await(MAX_WARM_UP_MS, TimeUnit.MILLISECONDS);
            } catch (InterruptedException e) {
                Thread.currentThread().interrupt();
            }
            held.merge(hold.xid(), new Held(Calls.nowMillis(), new WeakReference<>(hold), lingers), Held::keepTime);
        }
    }

    void remove(UUID xid) {
        held.remove(xid);
    }

    private void run() {
        warmUp();
        long sentAtMs = Calls.nowMillis() - EVERY_MS;
        while (!isStopped) {
            long now = Calls.nowMillis();
            long dueMs = now + EVERY_MS;
            try {
                held.values().removeIf(each -> each.handle().refersTo(null)
                        && (!each.lingers() || now - each.sinceMs() > LINGER_MS || held.size() > MAX_LINGERING));
                long oldestMs = held.values().stream().mapToLong(Held::sinceMs).min().orElse(now);
                long sinceMs = Math.max(oldestMs, sentAtMs);
                if (now - sinceMs >= EVERY_MS) {
                    sentAtMs = now;
                    send(held.keySet().stream().map(Xids::toBytes).toList());
                } else {
                    dueMs = sinceMs + EVERY_MS;
                }
                channels.keepOnly(now - sentAtMs > MAX_IDLE_MS ? Set.of() : router.known());
            } catch (RuntimeException | OutOfMemoryError e) {
                // Without this thread, every slow transaction would be aborted.
                Calls.LOG.log(Level.DEBUG, "could not send holds", e);
            }
            // With the flag set, the thread would not sleep.
            Thread.interrupted();
            LockSupport.parkNanos(TimeUnit.MILLISECONDS.toNanos(dueMs - Calls.nowMillis()));
        }
    }

    private void warmUp() {
        try {
            HoldsGrpc.getHoldMethod();
            long byMs = Calls.nowMillis() + MAX_WARM_UP_MS;
            while (connect() && WARM.getCount() > 0 && Calls.nowMillis() < byMs) {
                LockSupport.parkNanos(TimeUnit.MILLISECONDS.toNanos(5));
            }
        } catch (IOException | RuntimeException e) {
            Calls.LOG.log(Level.DEBUG, "could not connect for holds", e);
        } finally {
            WARM.countDown();
        }
    }

    /** Returns whether the first connection is still to be expected. */
    private boolean connect() throws IOException {
        Set<ConnectivityState> states = EnumSet.noneOf(ConnectivityState.class);
        for (String node : router.known()) {
            states.add(channels.connect(node).getState(true));
        }
        return !states.contains(ConnectivityState.READY)
                && (states.contains(ConnectivityState.IDLE) || states.contains(ConnectivityState.CONNECTING));
    }

    /** To all members: a silent leader would swallow it, and the next one would abort the transactions. */
    private void send(List<ByteString> xids) {
        pauses.values().removeIf(endMs -> endMs <= Calls.nowMillis());
        List<String> nodes = router.known().stream().filter(node -> !pauses.containsKey(node)).toList();
        List<String> silent = nodes.stream().filter(unanswered::contains).toList();
        for (int from = 0; from < xids.size(); from += XIDS_PER_CALL) {
            List<ByteString> part = xids.subList(from, Math.min(from + XIDS_PER_CALL, xids.size()));
            HoldRequest request = HoldRequest.newBuilder().addAllXids(part).build();
            nodes.forEach(node -> send(node, request));
            silent.forEach(node -> redials.start(node, HoldsGrpc.getHoldMethod(), request,
                    () -> unanswered.contains(node), () -> unanswered.remove(node)));
        }
    }

    private void send(String node, HoldRequest request) {
        long sentAtMs = Calls.nowMillis();
        unanswered.add(node);
        try {
            channels.send(node, HoldsGrpc.getHoldMethod(), request, CALL_TIMEOUT_MS, new ClientCall.Listener<>() {
                @Override
                public void onMessage(HoldResponse reply) {
                    if (reply.getPauseMs() > 0) {
                        pauses.put(node, sentAtMs + reply.getPauseMs());
                    }
                }

                @Override
                public void onClose(Status status, Metadata trailers) {
                    if (status.isOk() || !Failure.of(status, trailers).isUnanswered()) {
                        unanswered.remove(node);
                    }
                }
            });
        } catch (IOException e) {
            Calls.LOG.log(Level.DEBUG, () -> "could not send holds to " + node, e);
        }
    }

    void close() {
        isStopped = true;
        LockSupport.unpark(thread);
        channels.keepOnly(Set.of());
        channels.close();
    }
}
