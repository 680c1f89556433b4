package dev.verdict.jta.internal;

import java.lang.reflect.Method;
import java.util.Optional;

/** Notices the transactions of Narayana, which {@code @Transactional} begins in Quarkus. */
public final class OtherManagers {
    private static final String ACTION = "com.arjuna.ats.arjuna.coordinator.BasicAction";
    /** Narayana's {@code ActionStatus.COMMITTED}. */
    private static final int COMMITTED = 7;
    /** Null if the application lacks Narayana. It reads a thread-local value, and starts nothing. */
    private static final Method CURRENT = findCurrent();

    private OtherManagers() {
    }

    private static Method findCurrent() {
        try {
            return Class.forName(ACTION, false, OtherManagers.class.getClassLoader()).getMethod("Current");
        } catch (ReflectiveOperationException | LinkageError missing) {
            return null;
        }
    }

    /** For a thread without a transaction of Verdict's: why it must not use a resource, if so. */
    public static Optional<String> findRefusal() {
        try {
            Object action = CURRENT == null ? null : CURRENT.invoke(null);
            // Listeners run while their committed transaction is still the thread's, and their work is independent.
            if (action == null || action.getClass().getMethod("status").invoke(action).equals(COMMITTED)) {
                return Optional.empty();
            }
        } catch (ReflectiveOperationException error) {
            throw new IllegalStateException("could not ask Narayana for the thread's transaction", error);
        }
        return Optional.of("the thread is in a transaction of Narayana, as @Transactional begins it in Quarkus, and "
                + "this work would commit outside of it: use the extension verdict-quarkus, or call begin() and "
                + "commit() of the VerdictTransactionManager instead");
    }
}
