package dev.verdict.jta.internal;

import java.time.Duration;
import java.util.concurrent.locks.LockSupport;

/**
 * The pauses between questions to the cluster. They grow with the wait, and so prolong it by at most a third. A watch
 * would need none, but a node has only 100 for all its clients.
 */
public final class Backoff {
    private static final long SHORTEST_NANOS = Duration.ofMillis(3).toNanos();
    /** Below the time after which the agents take the branches over. */
    private static final long LONGEST_NANOS = Duration.ofMillis(200).toNanos();

    private final long startedAt = System.nanoTime();

    public void pause() {
        LockSupport.parkNanos(Math.max(SHORTEST_NANOS, Math.min((System.nanoTime() - startedAt) / 3, LONGEST_NANOS)));
    }
}
