package dev.verdict.spring.internal.tenants;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.JpaFactories;
import dev.verdict.spring.internal.db.BoundConnections;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Objects;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ReflectionUtils;

/**
 * The application's code that points a session's connection at a tenant. It expects each session to have a connection
 * of its own until it releases it. A transaction has one for all, and takes it away at its end.
 */
public abstract class ConnectionSource {
    public interface Call {
        Object run() throws Throwable;
    }

    public final VerdictTransactionManager manager;
    public final boolean isPlain;
    private final JpaFactories factories;

    public ConnectionSource(VerdictTransactionManager manager, boolean isPlain, JpaFactories factories) {
        this.manager = manager;
        this.isPlain = isPlain;
        this.factories = factories;
    }

    public abstract Connection get(Object tenant) throws SQLException;

    public abstract void release(Object tenant, Connection connection) throws SQLException;

    /** Whether the result of {@link #get} is right by definition. */
    public abstract boolean isThreadsTenant(Object tenant);

    /** Whether the transaction's next statement may be one that expects no tenant. */
    boolean mustResetAtOnce() {
        return isPlain && factories.all().size() > 1 || PoolUsers.shareATenantsConnection(manager)
                || IncomingCall.isJoined(manager) && !TransactionSynchronizationManager.isActualTransactionActive();
    }

    public Object callApplication(Call call) throws SQLException {
        Runnable restore = BoundConnections.hideFromProvider();
        Runnable leave = PoolUsers.enterProvider(manager);
        try {
            return call.run();
        } catch (SQLException error) {
            throw error;
        } catch (Throwable error) {
            ReflectionUtils.rethrowRuntimeException(error);
            throw new AssertionError(error);
        } finally {
            leave.run();
            restore.run();
        }
    }

    /** The resource and the settings of a connection that has just been taken. Empty if it is from another pool. */
    static String readSetup(Connection connection) {
        try {
            return Objects.requireNonNullElse(connection.getClientInfo("dev.verdict.setup"), "");
        } catch (SQLException unknownToItsDriver) {
            return "";
        }
    }
}
