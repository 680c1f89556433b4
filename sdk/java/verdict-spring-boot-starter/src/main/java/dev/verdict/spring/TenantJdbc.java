package dev.verdict.spring;

import dev.verdict.spring.internal.db.BoundConnections;
import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import java.sql.Connection;
import java.sql.SQLException;
import org.hibernate.engine.spi.SessionImplementor;
import org.springframework.jdbc.CannotGetJdbcConnectionException;
import org.springframework.jdbc.support.JdbcUtils;
import org.springframework.orm.jpa.EntityManagerFactoryInfo;
import org.springframework.orm.jpa.EntityManagerFactoryUtils;

/** Gives Spring's JDBC classes the connection of the session, with its tenant, as JpaTransactionManager does. */
final class TenantJdbc implements BoundConnections.Handle {
    private final EntityManagerFactory factory;
    private Runnable release;

    private TenantJdbc(EntityManagerFactory factory) {
        this.factory = factory;
    }

    /** Returns what undoes it. */
    static Runnable bind(Object factory) {
        Object source = factory instanceof EntityManagerFactoryInfo info ? info.getDataSource() : null;
        if (source == null || !Tenants.mayHaveOwnConnections(factory)
                || SuspendedRequest.holds(factory) && !Tenants.mayChooseAtConnect(factory)) {
            return () -> { };
        }
        return BoundConnections.bind(source, new TenantJdbc((EntityManagerFactory) factory));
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
        return BoundConnections.lend(
                ((EntityManagerFactoryInfo) factory).getDataSource(), this, lender::getPhysicalConnection);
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
