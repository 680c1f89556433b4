package dev.verdict.spring.internal.tenants;

import dev.verdict.jta.VerdictDataSource;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.JpaFactories;
import java.sql.Connection;
import java.sql.SQLException;
import javax.sql.DataSource;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * The data source of a factory, or Boot's without JPA. A wrapper or a router may choose a tenant from the thread's
 * state. Each session, or without JPA each transaction, counts as a tenant of its own, named by its
 * {@link SessionAnchor}.
 */
public final class WrappedPool extends ConnectionSource {
    public final DataSource source;

    public WrappedPool(DataSource source, VerdictTransactionManager manager, JpaFactories factories) {
        super(manager, true, factories);
        this.source = source;
    }

    public boolean isBare() {
        return source instanceof VerdictDataSource;
    }

    /** Whether it matters that a transaction takes its connection when it begins. */
    public static boolean choosesAtOnce(DataSource source) {
        return !(source instanceof VerdictDataSource) && !isLazy(source);
    }

    @Override
    boolean mustResetAtOnce() {
        return !isBare() && super.mustResetAtOnce();
    }

    public static boolean isLazy(DataSource source) {
        return source instanceof LazyConnectionDataSourceProxy
                || source instanceof DelegatingDataSource wrapper && isLazy(wrapper.getTargetDataSource());
    }

    /** A router for replicas must see the read-only flag as it would when the session takes its only connection. */
    @Override
    public Connection get(Object tenant) throws SQLException {
        boolean isReadOnly = TransactionSynchronizationManager.isCurrentTransactionReadOnly();
        TransactionSynchronizationManager.setCurrentTransactionReadOnly(
                isLazy(source) && ((SessionAnchor) tenant).chooseReadOnly(isReadOnly));
        try {
            return (Connection) callApplication(() -> {
                Connection connection = source.getConnection();
                if (isLazy(source)) {
                    // It would take its connection later.
                    connection.getMetaData();
                }
                return connection;
            });
        } finally {
            TransactionSynchronizationManager.setCurrentTransactionReadOnly(isReadOnly);
        }
    }

    /** Where this thread would write now. Empty if that cannot be found out. */
    public String probe() {
        return probe(false);
    }

    /** Like {@link #probe()}, but it also tells apart databases that stay outside of transactions. */
    public String findRoute() {
        return probe(true);
    }

    private String probe(boolean namesOthers) {
        SessionAnchor anchor = new SessionAnchor(manager, true);
        anchor.chooseReadOnly(false);
        try {
            Connection connection = get(anchor);
            try {
                String setup = readSetup(connection);
                return namesOthers && setup.isEmpty() ? connection.getMetaData().getURL() : setup;
            } finally {
                release(anchor, connection);
            }
        } catch (SQLException | RuntimeException noTenant) {
            return "";
        }
    }

    @Override
    public void release(Object tenant, Connection connection) throws SQLException {
        callApplication(() -> {
            connection.close();
            if (manager.getTransaction() != null && !connection.isClosed() && !readSetup(connection).isEmpty()) {
                throw new SQLException("a wrapper of the data source keeps the transaction's connection, as for a "
                        + "transaction of its own: replace that, such as @DSTransactional, with @Transactional",
                        "25000");
            }
            return null;
        });
    }

    @Override
    public boolean isThreadsTenant(Object tenant) {
        return false;
    }
}
