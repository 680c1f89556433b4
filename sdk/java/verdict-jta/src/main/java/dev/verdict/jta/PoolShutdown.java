package dev.verdict.jta;

import io.agroal.api.AgroalDataSource;
import io.agroal.api.AgroalDataSourceMetrics;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.concurrent.locks.LockSupport;

/**
 * Waits until a pool has closed the connections that it has discarded, and then closes the pool. Agroal closes them on
 * a background thread. Closing the pool interrupts that thread, and connections in its queue would stay open.
 */
record PoolShutdown(String resource, AgroalDataSource pool) implements AutoCloseable {
    private static final Logger LOG = System.getLogger(PoolShutdown.class.getName());
    /** The background thread also opens connections, so an unreachable database can block it. */
    private static final Duration MAX_WAIT = Duration.ofSeconds(2);
    private static final Duration PAUSE = Duration.ofMillis(5);

    @Override
    public void close() {
        long began = System.nanoTime();
        while (countDiscarded() > 0) {
            if (System.nanoTime() - began > MAX_WAIT.toNanos() || Thread.currentThread().isInterrupted()) {
                LOG.log(Level.WARNING, "stopped waiting for the pool of " + resource + " to close its connections");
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
