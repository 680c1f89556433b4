package dev.verdict.spring;

import dev.verdict.spring.internal.Proxies;
import dev.verdict.spring.internal.db.BoundConnections;
import dev.verdict.spring.internal.tenants.SessionAnchor;
import dev.verdict.spring.internal.tenants.TenantConnection;
import dev.verdict.spring.internal.tenants.WrappedPool;
import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.springframework.aop.support.AopUtils;
import org.springframework.jdbc.support.JdbcUtils;

/** Gives Spring's JDBC classes one connection for a method and its listeners, as DataSourceTransactionManager does. */
final class TransactionJdbc implements BoundConnections.Handle {
    private final WrappedPool pool;
    /** By resource and settings. Null unless each statement is routed. */
    private final Map<String, Connection> routes;
    private Connection connection;
    /** A listener's own transaction stays in its database. */
    private boolean hasLocalTransaction;
    /** Those of a listener, whose connections go back to the pool when all are closed. */
    private final List<Statement> statements = new ArrayList<>();

    TransactionJdbc(WrappedPool pool, boolean routesEachStatement) {
        this.pool = pool;
        routes = routesEachStatement ? new HashMap<>() : null;
        connection = open();
    }

    private Connection open() {
        SessionAnchor anchor = new SessionAnchor(pool.manager, true);
        return TenantConnection.open(pool, anchor, anchor);
    }

    /** MyBatis keeps its connection for the whole transaction, so the router is asked at each call. */
    private Object route(Method method, Object[] arguments) throws Throwable {
        boolean isInListener = pool.manager.getTransaction() == null;
        if (!hasLocalTransaction) {
            if (isInListener) {
                releaseUnlessInUse();
            }
            connection = routes.computeIfAbsent(pool.findRoute(), first -> open());
        }
        Object result = AopUtils.invokeJoinpointUsingReflection(connection, method, arguments);
        if (isInListener && result instanceof Statement statement) {
            statements.add(statement);
        }
        if (isInListener && method.getName().equals("setAutoCommit")) {
            hasLocalTransaction = !(boolean) arguments[0];
        }
        return result;
    }

    /** The router is asked with a further connection, and the pool may have no other. */
    private void releaseUnlessInUse() throws SQLException {
        for (Statement each : statements) {
            if (!each.isClosed()) {
                return;
            }
        }
        releaseConnection(connection);
    }

    /** The data source then chooses its tenant. It starts no branch. */
    void connect() {
        try {
            if (routes == null && WrappedPool.choosesAtOnce(pool.source)) {
                connection.getAutoCommit();
            }
        } catch (SQLException | RuntimeException error) {
            // Spring could not end the transaction from here. A method that needs the database gets the error again.
        }
    }

    /** Returns what undoes it. */
    Runnable bind() {
        Runnable unbind = BoundConnections.bind(pool.source, this);
        return () -> {
            unbind.run();
            releaseConnection(connection);
        };
    }

    @Override
    public Connection getConnection() {
        Connection lent = routes == null ? connection : Proxies.of(Connection.class, this::route);
        return BoundConnections.lend(pool.source, this, () -> lent);
    }

    /** Only a listener's goes back to the pool. */
    @Override
    public void releaseConnection(Connection released) {
        statements.clear();
        hasLocalTransaction = false;
        (routes == null ? List.of(connection) : routes.values()).forEach(JdbcUtils::closeConnection);
    }
}
