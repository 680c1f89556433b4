package dev.verdict.jta;

import io.agroal.api.transaction.TransactionAware;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Set;
import javax.sql.ConnectionEventListener;
import javax.sql.StatementEventListener;
import javax.sql.XAConnection;
import javax.sql.XADataSource;
import javax.transaction.xa.XAResource;

/**
 * One connection to a database, beneath the pool. It refuses statements that would run in another transaction than
 * that of their thread, and knows the running statement, which a timeout has to cancel.
 */
final class DatabaseSession implements XAConnection {
    private static final Logger LOG = System.getLogger(DatabaseSession.class.getName());
    /** The pool also resets a connection that it is about to drop, and would log each failure. */
    private static final Set<String> RESET_CALLS = Set.of("setAutoCommit", "getWarnings");

    /** Without the checks: for the statements of the transaction manager. */
    final Connection connection;
    private final XAConnection driver;
    private final VerdictTransactionManager manager;
    private final DatabaseResource resource;
    private volatile JtaTransaction transaction;
    private volatile TransactionAware pooled;
    private volatile Statement running;
    private volatile boolean isDisconnected;

    @FunctionalInterface
    interface ResourceFactory {
        DatabaseResource create(DatabaseSession session, XAResource driver) throws SQLException;
    }

    private DatabaseSession(VerdictTransactionManager manager, XAConnection driver, ResourceFactory resources)
            throws SQLException {
        this.manager = manager;
        this.driver = driver;
        connection = driver.getConnection();
        resource = resources.create(this, driver.getXAResource());
    }

    static DatabaseSession open(VerdictTransactionManager manager, XADataSource source, ResourceFactory resources)
            throws SQLException {
        XAConnection driver = source.getXAConnection();
        try {
            return new DatabaseSession(manager, driver, resources);
        } catch (SQLException | RuntimeException error) {
            driver.close();
            throw error;
        }
    }

    void bind(JtaTransaction next, TransactionAware handle) {
        transaction = next;
        pooled = handle;
    }

    /** Returns the connection to the pool, which drops it if it is disconnected. */
    void release() {
        TransactionAware handle = pooled;
        // Closes the application's handles before the next user can get the connection.
        handle.transactionBeforeCompletion(false);
        if (isDisconnected) {
            handle.setFlushOnly();
        }
        bind(null, null);
        try {
            handle.transactionEnd();
        } catch (SQLException error) {
            LOG.log(Level.WARNING, "could not return a connection of " + resource.name + " to the pool", error);
        }
    }

    /** A server that waits for a lock does not notice a closed connection, so the statement is cancelled first. */
    void disconnect() {
        if (isDisconnected) {
            return;
        }
        isDisconnected = true;
        try {
            Statement statement = running;
            if (statement != null) {
                statement.cancel();
            }
        } catch (SQLException | RuntimeException error) {
            LOG.log(Level.WARNING, "could not cancel a statement at " + resource.name + ": " + error);
        }
        try {
            connection.abort(Runnable::run);
        } catch (SQLException | RuntimeException error) {
            boolean wasClosed = error instanceof SQLException sql && "08003".equals(sql.getSQLState());
            LOG.log(wasClosed ? Level.DEBUG : Level.WARNING,
                    "could not abort a connection of " + resource.name + ": " + error);
        }
    }

    void execute(String sql) throws SQLException {
        try (Statement statement = connection.createStatement()) {
            statement.execute(sql);
        }
    }

    private void checkTransaction() throws SQLException {
        JtaTransaction own = transaction;
        JtaTransaction current = manager.current();
        String problem = null;
        if (own != null && !own.isRunning()) {
            problem = own.describeState();
        } else if (isDisconnected) {
            problem = "the connection was closed by the transaction manager";
        } else if (own == null && current != null) {
            problem = "the connection was taken before " + current + " began, and would commit by itself: take another";
        } else if (own != null && own != current && (current != null || own.threads.get() == 0)) {
            problem = "the connection belongs to " + own + ", which is suspended: take another";
        }
        if (problem != null) {
            throw new SQLException(resource.name + ": " + problem, "25000");
        }
    }

    @Override
    public Connection getConnection() {
        return Proxies.wrap(connection, (method, call) -> {
            if (method.getName().equals("close")) {
                // The pool closes its first handle. The driver's has to stay open.
                return null;
            }
            if (isDisconnected && RESET_CALLS.contains(method.getName())) {
                return null;
            }
            Object result = call.proceed();
            boolean isStatement = Statement.class.isAssignableFrom(method.getReturnType());
            return isStatement ? guard((Statement) result, method.getReturnType()) : result;
        }, Connection.class);
    }

    private Object guard(Statement statement, Class<?> type) {
        return Proxies.wrap(statement, (method, call) -> {
            if (!method.getName().startsWith("execute")) {
                return call.proceed();
            }
            running = statement;
            try {
                checkTransaction();
                return call.proceed();
            } finally {
                running = null;
            }
        }, type);
    }

    @Override
    public XAResource getXAResource() {
        return resource;
    }

    @Override
    public void close() throws SQLException {
        try {
            driver.close();
        } catch (SQLException error) {
            // Drivers try to roll back on the aborted connection.
            if (!isDisconnected) {
                throw error;
            }
        }
    }

    @Override
    public void addConnectionEventListener(ConnectionEventListener listener) {
        driver.addConnectionEventListener(listener);
    }

    @Override
    public void removeConnectionEventListener(ConnectionEventListener listener) {
        driver.removeConnectionEventListener(listener);
    }

    @Override
    public void addStatementEventListener(StatementEventListener listener) {
        driver.addStatementEventListener(listener);
    }

    @Override
    public void removeStatementEventListener(StatementEventListener listener) {
        driver.removeStatementEventListener(listener);
    }
}
