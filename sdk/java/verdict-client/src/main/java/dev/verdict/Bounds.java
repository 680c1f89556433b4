package dev.verdict;

import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.Callable;

/** How long and how often an external step sends a key, before it asks the cluster to park it. */
final class Bounds {
    private static final String MARKER = "VERDICT_PARK";
    private static final int MAX_COUNTED = 10_000;

    private static final class Parked extends Exception {
        private static final long serialVersionUID = 1;

        Parked(String text, Exception cause) {
            super(text, cause);
        }
    }

    private final long keyLifetimeMs;
    private final long attempts;
    private final String marker;
    private final Map<String, Long> failures = new LinkedHashMap<>();

    Bounds(long keyLifetimeMs, long attempts, boolean undoEarlier) {
        this.keyLifetimeMs = keyLifetimeMs;
        this.attempts = attempts;
        marker = MARKER + (undoEarlier ? "_AND_UNDO_EARLIER: " : ": ");
    }

    /** Other errors may quote a provider or a client, who must not be able to park a step. */
    static String replyText(Exception error) {
        if (error instanceof Parked) {
            return error.getMessage();
        }
        String text = error.toString();
        return text.startsWith(MARKER) ? "error: " + text : text;
    }

    <T> T attempt(String key, long sinceMs, boolean endsAtAbort, Callable<T> send) throws Exception {
        String start = endsAtAbort ? MARKER + "_UNTIL_ABORT: " : marker;
        long attempt = takeFailures(key) + 1;
        if (System.currentTimeMillis() - sinceMs > keyLifetimeMs) {
            throw new Parked(start + "the key " + key
                    + " has expired: resolve the step by hand, or raise the key lifetime and retry", null);
        }
        try {
            return send.call();
        } catch (Exception e) {
            DoNotRetry last = BranchTable.findCause(e, DoNotRetry.class);
            if (last != null) {
                throw new Parked(start + last.getMessage(), e);
            }
            if (attempt >= attempts) {
                throw new Parked(start + "attempt " + attempt + " was the last: " + e, e);
            }
            keepFailures(key, attempt);
            throw e;
        }
    }

    private synchronized long takeFailures(String key) {
        return Objects.requireNonNullElse(failures.remove(key), 0L);
    }

    private synchronized void keepFailures(String key, long count) {
        failures.put(key, count);
        if (failures.size() > MAX_COUNTED) {
            failures.remove(failures.keySet().iterator().next());
        }
    }
}
