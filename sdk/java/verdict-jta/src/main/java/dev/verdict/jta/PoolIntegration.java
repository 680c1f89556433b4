package dev.verdict.jta;

import dev.verdict.jta.internal.tenants.SettingsSwitch;
import dev.verdict.jta.internal.tenants.SwitchedHandle;
import io.agroal.api.transaction.TransactionAware;
import io.agroal.api.transaction.TransactionIntegration;
import io.agroal.pool.ConnectionHandler;
import jakarta.transaction.RollbackException;
import jakarta.transaction.SystemException;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Optional;
import java.util.function.BooleanSupplier;
import java.util.function.Predicate;
import javax.sql.DataSource;
import javax.transaction.xa.XAResource;

/** Gives each transaction one connection of an Agroal pool, and keeps it until the transaction ends. */
final class PoolIntegration implements TransactionIntegration {
    private final VerdictTransactionManager manager;

    PoolIntegration(VerdictTransactionManager manager) {
        this.manager = manager;
    }

    boolean isInTransaction() {
        return manager.current() != null;
    }

    @Override
    public TransactionAware getTransactionAware() throws SQLException {
        JtaTransaction transaction = manager.current();
        if (transaction == null) {
            return null;
        }
        // Also after a rollback-only mark: Hibernate's find() would report a refusal as a missing row.
        if (!transaction.isRunning()) {
            throw new SQLException(transaction.describeState(), "25000");
        }
        return (TransactionAware) transaction.values.get(this);
    }

    @Override
    public void associate(TransactionAware handle, XAResource resource) throws SQLException {
        JtaTransaction transaction = manager.current();
        if (transaction == null || transaction.values.get(this) == handle) {
            return;
        }
        DatabaseResource database = (DatabaseResource) resource;
        database.session.bind(transaction, handle);
        try {
            handle.transactionStart();
            // The session checks the transaction. Agroal would do that only for statements that hold their cursors.
            handle.transactionCheckCallback(() -> true);
            configure((ConnectionHandler) handle, transaction.connectionSettings());
            // An xa resource cannot prove that it has only read, so its branch could not start again for a write.
            if (transaction.isInReadOnlyMethod && !database.canForbidWrites() && database.recovery == null
                    && !database.session.isReadOnly) {
                EnlistedConnection.setReadOnly((ConnectionHandler) handle, true);
                database.session.isForReadOnlyMethod = true;
            }
        } catch (SQLException | RuntimeException error) {
            database.disconnect();
            database.release();
            throw error;
        }
        try {
            database.session.startLater(transaction.addBranch(database, false));
        } catch (RollbackException | SystemException error) {
            throw new SQLException(error.getMessage(), "25000", error);
        }
        transaction.values.put(this, handle);
    }

    private static void configure(ConnectionHandler handler, JtaTransaction.ConnectionSettings settings)
            throws SQLException {
        if (settings.isolation() != Connection.TRANSACTION_NONE) {
            handler.getConnection().setTransactionIsolation(settings.isolation());
        }
        if (settings.isReadOnly()) {
            EnlistedConnection.setReadOnly(handler, true);
        }
    }

    /**
     * The starter may have left an observer. It answers whether the application takes the connection itself, and so
     * expects settings of its own.
     */
    @SuppressWarnings("unchecked")
    Optional<Boolean> announce(DataSource source) {
        JtaTransaction transaction = manager.current();
        return transaction != null && transaction.values.get(DataSource.class) instanceof Predicate<?> observer
                ? Optional.of(((Predicate<DataSource>) observer).test(source)) : Optional.empty();
    }

    /** The starter's observer also knows whether a library begins a local transaction, as for a lock. */
    boolean isForLocalTransaction() {
        JtaTransaction transaction = manager.current();
        if (transaction == null) {
            return false;
        }
        boolean isBetweenMethods = transaction.isJoined() && !transaction.isInMethod;
        return transaction.values.get(isBetweenMethods ? BooleanSupplier.class : DataSource.class)
                instanceof BooleanSupplier observer && observer.getAsBoolean();
    }

    /** The connection is no part of the thread's transaction, and works beside it. */
    Connection takeLocal(DataSource source) throws SQLException {
        JtaTransaction transaction = manager.current();
        manager.associate(null);
        try {
            Connection connection = source.getConnection();
            connection.getClientInfo(SessionConnection.MAKE_LOCAL);
            return connection;
        } finally {
            manager.associate(transaction);
        }
    }

    /** Returns what the application gets for a connection that this thread has just taken. */
    Connection wrap(Connection pooled, Optional<Boolean> isApplicationsOwn) {
        JtaTransaction transaction = manager.current();
        if (transaction == null) {
            return pooled;
        }
        ConnectionHandler handler = (ConnectionHandler) transaction.values.get(this);
        DatabaseSession session = ((DatabaseResource) handler.getXaResource()).session;
        SwitchedHandle switched = isApplicationsOwn.map(isOwn -> new SwitchedHandle(
                (SettingsSwitch) transaction.values.computeIfAbsent(session, first -> new SettingsSwitch(session)),
                isOwn)).orElse(null);
        return EnlistedConnection.wrap(pooled, handler, transaction, switched);
    }

    /** The pool calls this whenever it gets a connection back, before it resets it. */
    @Override
    public boolean disassociate(TransactionAware handle) {
        if (!((DatabaseResource) ((ConnectionHandler) handle).getXaResource()).session.reset()) {
            handle.setFlushOnly();
        }
        return true;
    }

    /** Recovery does not take its connections from the pool, which may be exhausted. */
    @Override
    public void addResourceRecoveryFactory(ResourceRecoveryFactory factory) {
    }

    @Override
    public void removeResourceRecoveryFactory(ResourceRecoveryFactory factory) {
    }
}
