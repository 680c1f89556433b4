package dev.verdict.jta;

import dev.verdict.jta.internal.Proxies;
import dev.verdict.jta.internal.tenants.SwitchedHandle;
import dev.verdict.jta.internal.xa.SqlErrors;
import io.agroal.pool.ConnectionHandler;
import jakarta.transaction.Transaction;
import java.lang.reflect.Method;
import java.sql.Array;
import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.sql.Wrapper;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * The application's handle of a connection in a transaction, above the pool. The pool refuses the read-only flag and
 * savepoints there, and lets a transaction commit after it has refused a rollback.
 */
final class EnlistedConnection {
    private static final AtomicInteger SAVEPOINTS = new AtomicInteger();

    /** {@code name} is null if the application gave none. */
    private record SqlSavepoint(int id, String name, String identifier) implements Savepoint {
        @Override
        public int getSavepointId() throws SQLException {
            if (name != null) {
                throw new SQLException("the savepoint has a name, and no id");
            }
            return id;
        }

        @Override
        public String getSavepointName() throws SQLException {
            if (name == null) {
                throw new SQLException("the savepoint has an id, and no name");
            }
            return name;
        }
    }

    private final Connection pooled;
    private final ConnectionHandler handler;
    private final DatabaseResource resource;
    private final JtaTransaction transaction;
    /** Null if all handles share their settings. */
    private final SwitchedHandle switched;
    private final Connection proxy;
    private volatile boolean isClosed;
    private volatile boolean hasTurnedAutoCommitOff;

    private EnlistedConnection(Connection pooled, ConnectionHandler handler, JtaTransaction transaction,
            SwitchedHandle switched) {
        this.pooled = pooled;
        this.handler = handler;
        this.switched = switched;
        this.transaction = transaction;
        resource = (DatabaseResource) handler.getXaResource();
        proxy = Proxies.wrap(pooled, this::intercept, Connection.class);
        resource.session.openHandles.add(this);
    }

    static Connection wrap(Connection pooled, ConnectionHandler handler, JtaTransaction transaction,
            SwitchedHandle switched) {
        return new EnlistedConnection(pooled, handler, transaction, switched).proxy;
    }

    /** The pool restores the flag when it gets the connection back. */
    static void setReadOnly(ConnectionHandler handler, boolean isReadOnly) throws SQLException {
        handler.setDirtyAttribute(ConnectionHandler.DirtyAttribute.READ_ONLY);
        handler.rawConnection().setReadOnly(isReadOnly);
    }

    private Object intercept(Method method, Object[] arguments, Proxies.Call call) throws Throwable {
        // With these, the starter recognizes the connection through other libraries' wrappers.
        if (method.getDeclaringClass() == Wrapper.class && arguments[0] == Transaction.class) {
            return method.getName().equals("unwrap") ? transaction : (Object) true;
        }
        selectSettings(method, arguments);
        switch (method.getName()) {
            case "commit" -> throw refuseEnd("commit()");
            case "rollback" -> {
                if (arguments == null || !(arguments[0] instanceof SqlSavepoint savepoint)) {
                    SQLException error = refuseEnd("rollback()");
                    // The application may ignore the error, and work that it has given up would then commit.
                    transaction.doom(error.getMessage(), error);
                    throw error;
                }
                execute("ROLLBACK TO SAVEPOINT " + savepoint.identifier);
                if (switchesSettings()) {
                    switched.noticeRollbackToSavepoint();
                }
                return null;
            }
            case "setAutoCommit" -> {
                if ((boolean) arguments[0]) {
                    throw refuseEnd("setAutoCommit(true)");
                }
                hasTurnedAutoCommitOff = true;
            }
            case "getAutoCommit" -> {
                // As without a caller. MyBatis would otherwise call commit() after each statement.
                if (transaction.isJoined() && !transaction.isInMethod && !hasTurnedAutoCommitOff) {
                    requireOpen();
                    return true;
                }
            }
            case "setReadOnly" -> {
                requireOpen();
                setReadOnly(handler, (boolean) arguments[0]);
                return null;
            }
            case "setSchema", "setCatalog" -> {
                // Hibernate resets a tenant's connection after the transaction. The pool has done that by then.
                if (!isClosed && transaction.isCompleted()) {
                    return null;
                }
            }
            case "close" -> {
                if (switchesSettings()) {
                    switched.close();
                }
                isClosed = true;
                resource.session.openHandles.remove(this);
            }
            case "setSavepoint" -> {
                if (resource.hasSqlSavepoints()) {
                    return setSavepoint(arguments == null ? null : (String) arguments[0]);
                }
            }
            case "releaseSavepoint" -> {
                if (arguments[0] instanceof SqlSavepoint savepoint) {
                    return execute("RELEASE SAVEPOINT " + savepoint.identifier);
                }
            }
            default -> {
                return adopt(proxy, null, method, arguments, explainEnd(call));
            }
        }
        return call.proceed();
    }

    /** After a timeout, the pool would only say that the connection is closed. An abort looks like a cancel. */
    private Object explainEnd(Proxies.Call call) throws Throwable {
        transaction.aborts.noticeCall(resource.name);
        try {
            return call.proceed();
        } catch (SQLException error) {
            if (SqlErrors.isCancel(error)) {
                transaction.timeOutIfDue();
            }
            boolean isInterrupted =
                    error.getSQLState() == null || SqlErrors.isLostSession(error) || SqlErrors.isCancel(error);
            if (isInterrupted && !isClosed && !transaction.isRunning()) {
                String text = resource.name + ": " + transaction.describeState();
                throw new SQLException(text, error.getSQLState(), error.getErrorCode(), error);
            }
            throw transaction.aborts.explainStatement(error);
        } finally {
            transaction.aborts.noticeReturn();
        }
    }

    /**
     * Makes the result of a call lead back to this handle. The pool's own objects lead to one that does not doom the
     * transaction, and those of the driver to one that commits. {@code parent} has created {@code source}.
     */
    private Object adopt(Object source, Object parent, Method method, Object[] arguments, Object result)
            throws SQLException {
        Class<?> type = method.getReturnType();
        if (result == null || !type.isInterface() && type != Object.class) {
            return result;
        }
        // An array leads to the driver's connection, through its result set.
        if (method.getName().equals("unwrap") || result instanceof Array || result instanceof ResultSet
                && type == Object.class) {
            resource.session.expose();
        }
        if (method.getName().equals("unwrap")) {
            return ((Class<?>) arguments[0]).isInstance(source) ? Proxies.combine(source, result) : result;
        }
        if (type == Connection.class) {
            return proxy;
        }
        if (source instanceof ResultSet && result instanceof Statement statement) {
            // Otherwise it is the driver's own, which the session does not know yet.
            return parent instanceof Statement ? parent
                    : lead(SessionConnection.guard(resource.session, statement), Statement.class, source);
        }
        if (Statement.class.isAssignableFrom(type) || type == DatabaseMetaData.class) {
            return lead(result, type, source);
        }
        // Also a cursor that is the value of a column or a parameter.
        boolean wantsDriverClass = arguments != null && arguments[arguments.length - 1] instanceof Class<?> wanted
                && !wanted.isAssignableFrom(ResultSet.class);
        return result instanceof ResultSet && !wantsDriverClass ? lead(result, ResultSet.class, source) : result;
    }

    private Object lead(Object target, Class<?> type, Object parent) {
        Object[] own = new Object[1];
        own[0] = Proxies.wrap(target, (method, arguments, call) -> {
            selectSettings(method, arguments);
            return adopt(own[0], parent, method, arguments, explainEnd(call));
        }, type);
        return own[0];
    }

    private boolean switchesSettings() throws SQLException {
        return switched != null && !pooled.isClosed();
    }

    private void selectSettings(Method method, Object[] arguments) throws SQLException {
        if (switchesSettings()) {
            switched.beforeCall(pooled, method, arguments);
        }
    }

    /** The connection of a closed handle may have another user. */
    private void requireOpen() throws SQLException {
        if (pooled.isClosed()) {
            throw new SQLException(resource.name + ": the connection is closed", "08003");
        }
    }

    private SQLException refuseEnd(String call) throws SQLException {
        requireOpen();
        return new SQLException(resource.name + ": the application must not end the transaction with "
                + "Connection." + call + ": leave that to the transaction manager. Give a library with transactions "
                + "of its own that manager, or call the library outside of transactions", "2D000");
    }

    /** In SQL, because MySQL's driver refuses savepoints in a branch although its server has them. */
    private Savepoint setSavepoint(String name) throws SQLException {
        int id = SAVEPOINTS.incrementAndGet() & Integer.MAX_VALUE;
        String quote = pooled.getMetaData().getIdentifierQuoteString();
        String identifier = name == null ? "verdict_" + id : quote + name.replace(quote, quote + quote) + quote;
        execute("SAVEPOINT " + identifier);
        return new SqlSavepoint(id, name, identifier);
    }

    private Void execute(String sql) throws SQLException {
        try (Statement statement = pooled.createStatement()) {
            statement.executeUpdate(sql);
            return null;
        } catch (SQLException error) {
            throw transaction.aborts.explainStatement(error);
        }
    }
}
