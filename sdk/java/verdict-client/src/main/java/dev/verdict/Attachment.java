package dev.verdict;

import dev.verdict.internal.Threads;
import io.grpc.Metadata;
import io.grpc.Status;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;

/**
 * Participants that are being served through a stream to the leader. The stream is opened again if it breaks, or if the
 * leader changes. Its threads are daemons: they do not keep the program running.
 */
public final class Attachment implements AutoCloseable {
    /** The time to open a stream. It doubles each time that it passes. */
    private static final long FIRST_OPEN_MS = 500;
    private static final long MAX_OPEN_MS = 4000;
    /** A leader hands over if participants keep trying at its followers, and none reaches it. */
    private static final long MAX_PAUSE_MS = 400;
    /** So a leader that has long been silent gets only this time, or twice as long as the redirect to it took. */
    private static final long SILENT_LEADER_OPEN_MS = 1000;
    private static final long SILENT_AFTER_MS = 3000;

    private final Calls calls;
    private final BalancerSearch search;
    private final List<String> resources;
    private final RunningCalls running;
    private final Consumer<Attachment> onClose;
    private final CountDownLatch stopping = new CountDownLatch(1);
    private final Thread streamThread = Threads.daemon("verdict-stream", this::keepAttached);
    private final List<Thread> inquiries = new ArrayList<>();
    private volatile ParticipantStream stream;
    private boolean attached;
    /** Why the latest stream ended. Null while attached, and before the first attempt has ended. */
    private Failure failure;

    Attachment(Calls calls, Map<String, Participant> participants, int threads, Consumer<Attachment> onClose) {
        this.calls = calls;
        this.onClose = onClose;
        search = new BalancerSearch(calls.router);
        resources = participants.keySet().stream().sorted().toList();
        running = new RunningCalls(participants, threads);
        participants.forEach((resource, participant) -> inquiries.add(Threads.daemon(
                "verdict-inquiry", new Inquiry(calls, running, resource, participant, stopping))));
    }

    synchronized void start() {
        if (calls.isInTestMode) {
            attached = true;
            return;
        }
        streamThread.start();
        inquiries.forEach(Thread::start);
    }

    /** Whether the leader can call the participants now. */
    public synchronized boolean isAttached() {
        return attached;
    }

    /**
     * Waits until the leader has accepted the stream. After an error the attempts go on, until {@link #close}.
     *
     * @return this
     * @throws RefusedException if a configuration has to change first: a resource is unknown, or not allowed
     * @throws UnknownOutcomeException if no leader has answered in time
     */
    public synchronized Attachment awaitAttached(Duration limit) {
        long by = Calls.nowMillis() + Calls.millis(limit);
        while (!attached) {
            if (stopping.getCount() == 0) {
                throw new IllegalStateException("the attachment is closed");
            }
            if (failure != null && failure.retry() == Failure.Retry.NEVER) {
                throw failure.refusal();
            }
            long left = by - Calls.nowMillis();
            if (left <= 0) {
                String last = failure == null ? "" : "; last error: " + search.explain(failure);
                String text = "could not attach " + resources + " within " + Calls.millis(limit) + " ms" + last;
                throw new UnknownOutcomeException(null, text, null);
            }
            try {
                wait(left);
            } catch (InterruptedException e) {
                Thread.currentThread().interrupt();
                throw new UnknownOutcomeException(null, "the thread was interrupted before the leader answered", e);
            }
        }
        return this;
    }

    private void keepAttached() {
        long pauseMs = 10;
        long waitMs = 0;
        long openMs = FIRST_OPEN_MS;
        long tookMs = 0;
        String leader = "";
        try {
            while (!stopping.await(waitMs, TimeUnit.MILLISECONDS)) {
                String node = calls.pick();
                long startedMs = Calls.nowMillis();
                long limitMs = openMs;
                if (search.isDialing()) {
                    node = search.address();
                } else if (!leader.isEmpty()) {
                    // Even if it is suspected: no other node can serve the stream.
                    node = leader;
                    if (!calls.router.hasAnsweredSince(leader, startedMs - SILENT_AFTER_MS)) {
                        limitMs = Math.min(openMs, Math.max(SILENT_LEADER_OPEN_MS, 2 * tookMs));
                    }
                }
                Failure end = serve(node, limitMs);
                search.recordEnd(node, isAttached(), end);
                tookMs = Calls.nowMillis() - startedMs;
                leader = end.detail().getLeaderAddress().equals(node) ? "" : end.detail().getLeaderAddress();
                boolean isLate = !isAttached() && end.status().getCode() == Status.Code.DEADLINE_EXCEEDED;
                long nextOpenMs = isAttached() ? FIRST_OPEN_MS : isLate ? Math.min(openMs * 2, MAX_OPEN_MS) : openMs;
                // The first connection of a JVM is often late, which deserves no warning.
                if (!isLate || openMs > FIRST_OPEN_MS) {
                    recordEnd(node, end);
                }
                openMs = nextOpenMs;
                boolean isRefused = calls.router.recordFailure(node, end) == Failure.Retry.NEVER;
                pauseMs = tookMs >= 1000 ? 10 : Math.min(pauseMs * 2, MAX_PAUSE_MS);
                waitMs = search.isDialing() ? Calls.jitter(BalancerSearch.DIAL_PAUSE_MS, 0)
                        : Calls.jitter(pauseMs, isRefused ? 1000 : end.detail().getRetryAfterMs());
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
    }

    private Failure serve(String node, long openMs) throws InterruptedException {
        stream = new ParticipantStream(calls, running, openMs, () -> recordWelcome(node));
        if (stopping.getCount() == 0) {
            stream.leave();
        }
        Channels channels = node.equals(search.address()) ? new Channels(calls.channels) : calls.channels;
        try {
            return stream.serve(channels, node, resources);
        } catch (IOException | RuntimeException e) {
            // Such as a certificate that is being replaced.
            return Failure.of(Status.UNAVAILABLE.withDescription("could not connect").withCause(e), new Metadata());
        } finally {
            if (channels != calls.channels) {
                channels.keepOnly(Set.of());
            }
        }
    }

    private synchronized void recordWelcome(String node) {
        calls.router.recordAnswer(node);
        Calls.LOG.log(Level.INFO, "attached " + resources + " to the cluster at " + node);
        attached = true;
        failure = null;
        notifyAll();
    }

    private synchronized void recordEnd(String node, Failure end) {
        if (stopping.getCount() > 0) {
            boolean isNew = failure == null || !failure.text().equals(end.text());
            Level level = end.retry() == Failure.Retry.NEVER && isNew ? Level.ERROR
                    : failure == null && end.retry() != Failure.Retry.AT_LEADER ? Level.WARNING : Level.DEBUG;
            Calls.LOG.log(level, "could not serve " + resources + " at " + node + ", will retry: " + end.text());
        }
        attached = false;
        failure = end;
        notifyAll();
    }

    /** Finishes the requests that have come, sends their replies, and stops. Do not call it from a participant. */
    @Override
    public void close() {
        stopping.countDown();
        if (stream != null) {
            stream.leave();
        }
        try {
            streamThread.join(10_000);
            running.stop();
            // A cluster that does not answer must not delay the end.
            long by = Calls.nowMillis() + 2000;
            for (Thread inquiry : inquiries) {
                inquiry.join(Math.max(1, by - Calls.nowMillis()));
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
        synchronized (this) {
            attached = false;
            notifyAll();
        }
        onClose.accept(this);
    }
}
