package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.TenantTables.Schema;
import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.List;
import java.util.Optional;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.springframework.aop.support.AopUtils;
import org.springframework.jdbc.datasource.ConnectionHandle;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.jdbc.support.JdbcUtils;
import org.springframework.orm.jpa.EntityManagerFactoryInfo;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * The connection of Spring's JDBC classes in a transaction, while {@code verdict.compatibility} is not set. Plain
 * Spring Boot runs their SQL for the tenant, and a JTA manager wherever the connection points. This does the latter,
 * but refuses a statement that would reach a tenant's table in another schema or database.
 */
final class TenantGuard implements ConnectionHandle {
    private final VerdictTransactionManager manager;
    private final TenantTables tables;
    private final Object factory;
    private final DataSource source;
    private final Schema atStart;
    private final ConnectionHolder holder = new ConnectionHolder(this);
    private final Connection proxy = Proxies.of(Connection.class, this::intercept);
    private Connection taken;
    private Object takenIn;
    private boolean hasEnded;

    private TenantGuard(VerdictTransactionManager manager, TenantTables tables, Object factory, Schema atStart) {
        this.manager = manager;
        this.tables = tables;
        this.factory = factory;
        this.atStart = atStart;
        source = ((EntityManagerFactoryInfo) factory).getDataSource();
    }

    /** Call it before the transaction has a connection, because it may need one. A router finds the tenant itself. */
    static Optional<TenantGuard> of(VerdictTransactionManager manager, TenantTables tables, Object factory) {
        DataSource source = ((EntityManagerFactoryInfo) factory).getDataSource();
        if (source == null || !Tenants.haveOwnConnections(factory) || RoutingKeys.findRouter(source).isPresent()) {
            return Optional.empty();
        }
        return Sessions.boundTenant(factory).or(() -> Tenants.current(factory))
                .map(tenant -> tables.find(factory, tenant, true))
                .map(schema -> new TenantGuard(manager, tables, factory, schema));
    }

    /** Leaves the connection of a local transaction, or of another factory's guard. */
    void bind() {
        if (!TransactionSynchronizationManager.hasResource(source)) {
            TransactionSynchronizationManager.bindResource(source, holder);
        }
    }

    void unbind() {
        if (TransactionSynchronizationManager.getResource(source) == holder) {
            TransactionSynchronizationManager.unbindResource(source);
        }
    }

    void close() {
        hasEnded = true;
        unbind();
        releaseConnection(proxy);
    }

    @Override
    public Connection getConnection() {
        return proxy;
    }

    @Override
    public void releaseConnection(Connection released) {
        JdbcUtils.closeConnection(taken);
        taken = null;
    }

    private Object intercept(Method method, Object[] arguments) throws Throwable {
        if (method.getName().equals("close")) {
            releaseConnection(proxy);
            return null;
        }
        if (hasEnded && method.getName().equals("isClosed")) {
            return true;
        }
        Connection connection = take();
        Object result = AopUtils.invokeJoinpointUsingReflection(connection, method, arguments);
        if (!Statement.class.isAssignableFrom(method.getReturnType())) {
            return result;
        }
        return Proxies.of(method.getReturnType(), (call, values) -> {
            Object[] withSql = method.getName().startsWith("prepare") ? arguments : values;
            boolean runsSql = call.getName().startsWith("execute")
                    || call.getName().equals("addBatch") && values != null;
            if (runsSql && withSql != null && withSql[0] instanceof String sql) {
                check(connection, sql);
            }
            return AopUtils.invokeJoinpointUsingReflection(result, call, values);
        });
    }

    /** If the method has not released the transaction's connection, its listeners still need another. */
    private Connection take() throws SQLException {
        if (hasEnded) {
            throw new SQLException("the connection was closed at the end of its transaction", "08003");
        }
        if (taken == null || takenIn != manager.getTransaction()) {
            releaseConnection(proxy);
            taken = source.getConnection();
            takenIn = manager.getTransaction();
        }
        return taken;
    }

    private void check(Connection connection, String sql) throws SQLException {
        List<Schema> meant = Stream.concat(Stream.of(atStart),
                Tenants.current(factory).map(tenant -> tables.find(factory, tenant, false)).stream()).toList();
        Optional<String> table = TableNames.findUnqualified(sql).stream()
                .filter(name -> meant.stream().anyMatch(schema -> schema.tables().contains(name))).findFirst();
        if (table.isPresent()
                && !meant.stream().map(Schema::location).toList().contains(TenantTables.locate(connection))) {
            throw new SQLException("the tenant has a table " + table.get() + ", but this connection points to another "
                    + "schema or database. Set verdict.compatibility=plain to run the statement for the tenant, as "
                    + "plain Spring Boot does, or jta to run it there", "25000");
        }
    }
}
