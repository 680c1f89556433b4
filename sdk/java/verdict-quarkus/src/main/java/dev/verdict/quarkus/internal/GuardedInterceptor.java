package dev.verdict.quarkus.internal;

import io.agroal.api.AgroalPoolInterceptor;
import io.agroal.pool.wrapper.ConnectionWrapper;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.util.Collection;
import java.util.List;

/**
 * An application's interceptor. Its failure at the return of a connection, as after a timeout has closed that, would
 * hide the transaction's outcome, and cost the pool one connection for good. So the pool drops the connection instead.
 */
record GuardedInterceptor(AgroalPoolInterceptor own) implements AgroalPoolInterceptor {
    private static final Logger LOG = System.getLogger(GuardedInterceptor.class.getName());

    /** The pool orders equal priorities by their classes, which the guards hide. */
    static List<GuardedInterceptor> guard(Collection<?> interceptors) {
        return interceptors == null ? List.of() : interceptors.stream().map(AgroalPoolInterceptor.class::cast)
                .sorted(DEFAULT_COMPARATOR).map(GuardedInterceptor::new).toList();
    }

    @Override
    public void onConnectionReturn(Connection connection) {
        try {
            own.onConnectionReturn(connection);
        } catch (RuntimeException error) {
            LOG.log(Level.WARNING, "dropped a connection, because an interceptor failed at its return: " + error);
            ((ConnectionWrapper) connection).getHandler().setFlushOnly();
        }
    }

    @Override
    public void onConnectionCreate(Connection connection) {
        own.onConnectionCreate(connection);
    }

    @Override
    public void onConnectionAcquire(Connection connection) {
        own.onConnectionAcquire(connection);
    }

    @Override
    public void onConnectionDestroy(Connection connection) {
        own.onConnectionDestroy(connection);
    }

    @Override
    public int getPriority() {
        return own.getPriority();
    }
}
