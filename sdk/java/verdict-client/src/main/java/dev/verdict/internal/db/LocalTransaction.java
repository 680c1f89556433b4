package dev.verdict.internal.db;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.List;
import java.util.Set;
import javax.sql.DataSource;

/** A transaction at READ COMMITTED, on a borrowed connection. Closing it rolls back what was not committed. */
public final class LocalTransaction extends Statements implements AutoCloseable {
    private static final Set<String> ENDING = Set.of("commit", "rollback", "abort");

    private boolean restoresAutoCommit;
    private boolean open;
    private volatile boolean closed;

    private LocalTransaction(Connection connection) {
        super(connection);
    }

    public static LocalTransaction begin(DataSource source) throws SQLException {
        LocalTransaction db = new LocalTransaction(source.getConnection());
        try {
            db.restoresAutoCommit = db.connection.getAutoCommit();
            // Work that goes on after an ignored deadlock must not commit by itself.
            db.connection.setAutoCommit(false);
            db.open = true;
            // It applies to one transaction, so the pool gets the connection back unchanged.
            db.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED");
            return db;
        } catch (SQLException | RuntimeException e) {
            try (db) {
                throw e;
            }
        }
    }

    public <T> T queryOne(String sql, RowReader<T> reader, Object... values) throws SQLException {
        List<T> found = query(sql, reader, values);
        if (found.isEmpty()) {
            throw new SQLException("a row of the branch table is missing: " + sql);
        }
        return found.get(0);
    }

    /** Runs several statements in one round trip, and reads the row of each query among them. */
    public void readEach(String sql, List<RowReader<?>> readers, Object... values) throws SQLException {
        try (PreparedStatement statement = connection.prepareStatement(sql)) {
            boolean hasRows = bind(statement, values).execute();
            for (RowReader<?> reader : readers) {
                while (!hasRows && statement.getUpdateCount() != -1) {
                    hasRows = statement.getMoreResults();
                }
                ResultSet row = statement.getResultSet();
                if (row == null || !row.next()) {
                    throw new SQLException("a row of the branch table is missing: " + sql);
                }
                reader.read(row);
                hasRows = statement.getMoreResults();
            }
        }
    }

    /** The connection for the service's code, which cannot end the transaction or outlive it. */
    public Connection guarded() {
        return (Connection) Proxy.newProxyInstance(
                LocalTransaction.class.getClassLoader(), new Class<?>[] {Connection.class}, this::invokeGuarded);
    }

    private Object invokeGuarded(Object proxy, Method method, Object[] arguments) throws Throwable {
        String name = method.getName();
        if (name.equals("close")) {
            // Libraries close each connection that they were given.
            return null;
        }
        if (name.equals("equals")) {
            return proxy == arguments[0];
        }
        if (closed && method.getDeclaringClass() != Object.class) {
            throw new SQLException("the connection of a handler is valid only until the handler returns");
        }
        boolean toSavepoint = name.equals("rollback") && arguments != null;
        if (ENDING.contains(name) && !toSavepoint || name.equals("setAutoCommit") && (Boolean) arguments[0]) {
            throw new SQLException("a handler must not end the transaction of its branch, but called " + name);
        }
        try {
            return method.invoke(connection, arguments);
        } catch (InvocationTargetException e) {
            throw e.getCause();
        }
    }

    public void commit() throws SQLException {
        connection.commit();
        open = false;
    }

    @Override
    public void close() throws SQLException {
        closed = true;
        try (connection) {
            // If this fails, auto-commit must stay off: turning it on would commit.
            if (open) {
                connection.rollback();
            }
            if (restoresAutoCommit) {
                connection.setAutoCommit(true);
            }
        }
    }
}
