package dev.verdict.jta;

import java.lang.System.Logger;
import java.lang.reflect.Field;
import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.concurrent.atomic.AtomicBoolean;

/** All uses of pgJDBC's internals, for one connection. Whatever the probe does not find has a safe substitute. */
final class PgJdbc {
    private static final Logger LOG = System.getLogger(PgJdbc.class.getName());
    private static final String VERSIONS = "42.7";
    private static final AtomicBoolean HAS_WARNED = new AtomicBoolean();

    @FunctionalInterface
    private interface Reading {
        Object get() throws ReflectiveOperationException;
    }

    private final Reading state;
    private final Reading isCopying;

    private PgJdbc(Reading state, Reading isCopying) {
        this.state = state;
        this.isCopying = isCopying;
    }

    /** Call it on a new connection. It sends nothing. */
    static PgJdbc probe(String resource, Connection connection) {
        Reading state = () -> "";
        try {
            Class<?> type =
                    Class.forName("org.postgresql.core.BaseConnection", false, connection.getClass().getClassLoader());
            Object driver = connection.unwrap(type);
            Method getState = type.getMethod("getTransactionState");
            state = () -> getState.invoke(driver);
            Object executor = type.getMethod("getQueryExecutor").invoke(driver);
            Field owner = executor.getClass().getDeclaredField("lockedFor");
            owner.setAccessible(true);
            return new PgJdbc(state, () -> owner.get(executor) != null);
        } catch (ReflectiveOperationException | SQLException | RuntimeException error) {
            if (!HAS_WARNED.getAndSet(true)) {
                LOG.log(Logger.Level.WARNING, "could not inspect the driver of " + resource + " (" + error + "), so "
                        + "the cluster cannot end the deadlocks of connections that the application has unwrapped: "
                        + "use pgJDBC " + VERSIONS + ", or upgrade Verdict's SDK");
            }
            return new PgJdbc(state, () -> true);
        }
    }

    /** IDLE, OPEN or FAILED, from the server's last reply. Empty if the driver does not tell. */
    String state() {
        return read(state).toString();
    }

    /** During a COPY, pgJDBC makes any other statement wait for its end. */
    boolean mayBeCopying() {
        return (boolean) read(isCopying);
    }

    private static Object read(Reading reading) {
        try {
            return reading.get();
        } catch (ReflectiveOperationException error) {
            throw new IllegalStateException("could not read the state of a connection to PostgreSQL", error);
        }
    }
}
