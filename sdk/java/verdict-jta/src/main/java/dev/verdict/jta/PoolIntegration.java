package dev.verdict.jta;

import io.agroal.api.transaction.TransactionAware;
import io.agroal.api.transaction.TransactionIntegration;
import jakarta.transaction.RollbackException;
import jakarta.transaction.Status;
import jakarta.transaction.SystemException;
import java.sql.SQLException;
import javax.transaction.xa.XAResource;

/** Gives each transaction one connection of an Agroal pool, and keeps it until the transaction ends. */
final class PoolIntegration implements TransactionIntegration {
    private final VerdictTransactionManager manager;

    PoolIntegration(VerdictTransactionManager manager) {
        this.manager = manager;
    }

    @Override
    public TransactionAware getTransactionAware() throws SQLException {
        JtaTransaction transaction = manager.current();
        if (transaction == null) {
            return null;
        }
        TransactionAware enlisted = (TransactionAware) transaction.values.get(this);
        if (enlisted == null ? transaction.getStatus() != Status.STATUS_ACTIVE : !transaction.isRunning()) {
            throw new SQLException(transaction.describeState(), "25000");
        }
        return enlisted;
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
        } catch (SQLException error) {
            database.disconnect();
            database.release();
            throw error;
        }
        // The session checks the transaction. Agroal would do that only for statements that hold their cursors.
        handle.transactionCheckCallback(() -> true);
        try {
            transaction.addBranch(database);
        } catch (RollbackException | SystemException error) {
            throw new SQLException(error.getMessage(), "25000", error);
        }
        transaction.values.put(this, handle);
    }

    @Override
    public boolean disassociate(TransactionAware handle) {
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
