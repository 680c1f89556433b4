package dev.verdict.jta;

import dev.verdict.jta.internal.Threads;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.HashSet;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;

/** Work that is repeated in the background until it is done. The cluster ends without it whatever is lost here. */
final class Retries implements AutoCloseable {
    private static final Logger LOG = System.getLogger(Retries.class.getName());
    /** A few megabytes. An outage adds one entry for each commit that has waited for its whole deadline. */
    static final int CAPACITY = 10_000;
    private static final Duration PAUSE = Duration.ofSeconds(1);

    private final Set<String> pending = new HashSet<>();
    private final ScheduledThreadPoolExecutor timer = new ScheduledThreadPoolExecutor(2, Threads.named("retries"));

    /** Repeats the attempt until it returns true. Does nothing if the same work is pending. */
    synchronized void add(String work, Callable<Boolean> attempt) {
        if (pending.contains(work)) {
            return;
        }
        if (pending.size() == CAPACITY || timer.isShutdown()) {
            LOG.log(Level.WARNING, "gave up the attempt to " + work + ": too many are pending, or the manager stops");
            return;
        }
        pending.add(work);
        timer.execute(() -> run(work, attempt, null));
    }

    synchronized int size() {
        return pending.size();
    }

    /** {@code logged} is the kind of the last attempt's error, or null. */
    private void run(String work, Callable<Boolean> attempt, Class<?> logged) {
        boolean isDone = false;
        Class<?> failure = null;
        try {
            isDone = attempt.call();
        } catch (Exception error) {
            failure = error.getClass();
            LOG.log(failure == logged ? Level.DEBUG : Level.INFO, "could not " + work + ", will retry: " + error);
        }
        Class<?> last = failure;
        synchronized (this) {
            if (isDone) {
                pending.remove(work);
            } else if (!timer.isShutdown()) {
                timer.schedule(() -> run(work, attempt, last), PAUSE.toMillis(), TimeUnit.MILLISECONDS);
            }
        }
    }

    @Override
    public synchronized void close() {
        timer.shutdownNow();
        if (!pending.isEmpty()) {
            LOG.log(Level.WARNING, "stopped with " + pending.size() + " unfinished attempts, such as to "
                    + pending.iterator().next() + ". The cluster ends what they leave");
        }
    }
}
