package dev.verdict.jta;

import dev.verdict.UnknownOutcomeException;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Objects;
import java.util.function.Function;

/** Repeats a call that the application needs in order to start, and logs why it waits. */
final class StartWait {
    private static final Logger LOG = System.getLogger(StartWait.class.getName());
    private static final Duration DEFAULT_LIMIT = Duration.ofSeconds(60);
    private static final Duration LOG_EVERY = Duration.ofSeconds(10);

    private final Duration limit;

    /** {@code limit} may be null. */
    StartWait(Duration limit) {
        this.limit = Objects.requireNonNullElse(limit, DEFAULT_LIMIT);
    }

    Duration limit() {
        return limit;
    }

    /** {@code call} gets the time that it may take. Its last error is thrown. */
    <T> T repeat(String goal, Function<Duration, T> call) {
        long startedAt = System.nanoTime();
        Duration left = limit;
        while (true) {
            try {
                return call.apply(left.compareTo(LOG_EVERY) < 0 ? left : LOG_EVERY);
            } catch (UnknownOutcomeException error) {
                left = limit.minusNanos(System.nanoTime() - startedAt);
                // A very short attempt would replace the real error with a timeout.
                if (left.toSeconds() < 1 || Thread.currentThread().isInterrupted()) {
                    throw error;
                }
                LOG.log(Level.WARNING, "could not " + goal + " yet, will keep trying for " + left.toSeconds() + " s: "
                        + error.getMessage());
            }
        }
    }
}
