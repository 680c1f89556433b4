package dev.verdict.spring;

import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Predicate;
import org.hibernate.engine.spi.SessionImplementor;
import org.springframework.aop.support.AopUtils;
import org.springframework.jdbc.CannotGetJdbcConnectionException;
import org.springframework.jdbc.datasource.ConnectionHandle;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.jdbc.support.JdbcUtils;
import org.springframework.orm.jpa.EntityManagerFactoryInfo;
import org.springframework.orm.jpa.EntityManagerFactoryUtils;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Gives Spring's JDBC classes the connection of the session, with its tenant, as JpaTransactionManager does. */
final class TenantJdbc implements ConnectionHandle {
    private final EntityManagerFactory factory;
    private Runnable release;

    private TenantJdbc(EntityManagerFactory factory) {
        this.factory = factory;
    }

    /** Returns what undoes it. */
    static Runnable bind(Object factory) {
        Object source = factory instanceof EntityManagerFactoryInfo info ? info.getDataSource() : null;
        if (source == null || !Tenants.mayHaveOwnConnections(factory)) {
            return () -> { };
        }
        Object outer = TransactionSynchronizationManager.unbindResourceIfPossible(source);
        TransactionSynchronizationManager.bindResource(
                source, new ConnectionHolder(new TenantJdbc((EntityManagerFactory) factory)));
        return () -> {
            TransactionSynchronizationManager.unbindResourceIfPossible(source);
            if (outer != null) {
                TransactionSynchronizationManager.bindResource(source, outer);
            }
        };
    }

    /** Unbinds them, and returns them by their data sources. */
    static Map<Object, Object> take() {
        return take(holder -> holder.getConnectionHandle() instanceof TenantJdbc);
    }

    private static Map<Object, Object> take(Predicate<ConnectionHolder> isWanted) {
        Map<Object, Object> holders = new HashMap<>(TransactionSynchronizationManager.getResourceMap());
        holders.values().removeIf(each -> !(each instanceof ConnectionHolder holder && isWanted.test(holder)));
        holders.keySet().forEach(TransactionSynchronizationManager::unbindResource);
        return holders;
    }

    /** A provider that asks Spring for a connection needs one from the pool. Returns what undoes it. */
    static Runnable hideFromProvider() {
        Map<Object, Object> holders = take(holder -> true);
        if (!TransactionSynchronizationManager.isSynchronizationActive()) {
            return () -> holders.forEach(TransactionSynchronizationManager::bindResource);
        }
        List<TransactionSynchronization> callbacks = TransactionSynchronizationManager.getSynchronizations();
        TransactionSynchronizationManager.clearSynchronization();
        return () -> {
            TransactionSynchronizationManager.initSynchronization();
            callbacks.forEach(TransactionSynchronizationManager::registerSynchronization);
            holders.forEach(TransactionSynchronizationManager::bindResource);
        };
    }

    @Override
    public Connection getConnection() {
        EntityManager entities = EntityManagerFactoryUtils.doGetTransactionalEntityManager(factory, null);
        if (entities == null) {
            return getWithoutSession();
        }
        var lender = entities.unwrap(SessionImplementor.class).getJdbcCoordinator().getLogicalConnection();
        release = () -> Sessions.release(lender);
        // MyBatis keeps it, while Hibernate releases its own after each statement.
        return Proxies.of(Connection.class, (method, arguments) -> AopUtils.invokeJoinpointUsingReflection(
                lender.getPhysicalConnection(), method, arguments));
    }

    private Connection getWithoutSession() {
        if (Tenants.haveOwnConnections(factory)) {
            throw new IllegalStateException("the tenant's session is closed: use JDBC in a REQUIRES_NEW method");
        }
        try {
            Connection own = ((EntityManagerFactoryInfo) factory).getDataSource().getConnection();
            release = () -> JdbcUtils.closeConnection(own);
            return own;
        } catch (SQLException error) {
            throw new CannotGetJdbcConnectionException("could not get a connection", error);
        }
    }

    @Override
    public void releaseConnection(Connection connection) {
        release.run();
    }
}
