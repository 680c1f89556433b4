package dev.verdict;

import java.lang.System.Logger.Level;
import java.util.LinkedHashMap;
import java.util.Map;

/** For work that is repeated: logs when it starts to fail, fails in another way, and succeeds again. */
final class FailureLog {
    /** Work that never comes again leaves its entry. */
    private static final int CAPACITY = 10_000;

    /** By subject, least recently failed first. Messages are not compared, since many contain ids or times. */
    private final Map<Object, Class<?>> failing = new LinkedHashMap<>(16, 0.75f, true);

    void recordFailure(Object subject, String event, Throwable error) {
        boolean isNew;
        synchronized (this) {
            isNew = failing.put(subject, error.getClass()) != error.getClass();
            if (failing.size() > CAPACITY) {
                failing.remove(failing.keySet().iterator().next());
            }
        }
        Calls.LOG.log(isNew ? Level.WARNING : Level.DEBUG, event, error);
    }

    /** Returns whether the last attempt had failed. */
    synchronized boolean recordSuccess(Object subject) {
        return failing.remove(subject) != null;
    }
}
