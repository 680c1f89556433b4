package dev.verdict.jta;

import io.agroal.api.AgroalDataSource;
import io.agroal.api.AgroalDataSourceMetrics;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.concurrent.locks.LockSupport;

/**
 * Closes a pool after the connections that it has discarded. Agroal closes those on a thread of its own. Its
 * {@code close} interrupts that thread, and leaves the connections open that are still queued there.
 */
record PoolShutdown(String resource, AgroalDataSource pool) implements AutoCloseable {
    private static final Logger LOG = System.getLogger(PoolShutdown.class.getName());
    /** That thread also connects, so an unreachable database can hold it up. */
    private static final Duration MAX_WAIT = Duration.ofSeconds(2);
    private static final Duration PAUSE = Duration.ofMillis(5);

    @Override
    public void close() {
        long began = System.nanoTime();
        while (countDiscarded() > 0) {
            if (System.nanoTime() - began > MAX_WAIT.toNanos() || Thread.currentThread().isInterrupted()) {
                LOG.log(Level.WARNING, "the pool of " + resource + " stops before it has closed all connections");
                break;
            }
            LockSupport.parkNanos(PAUSE.toNanos());
        }
        pool.close();
    }

    /** The connections that are open, but no longer in the pool. */
    private long countDiscarded() {
        AgroalDataSourceMetrics metrics = pool.getMetrics();
        return metrics.creationCount() - metrics.destroyCount() - metrics.activeCount() - metrics.availableCount();
    }
}
