package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import jakarta.transaction.NotSupportedException;
import jakarta.transaction.Synchronization;
import jakarta.transaction.SystemException;
import java.sql.Connection;
import org.springframework.transaction.NestedTransactionNotSupportedException;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.jta.JtaTransactionManager;
import org.springframework.transaction.jta.JtaTransactionObject;

/** Passes the isolation level and the read-only flag of a transaction on to its connections, which JTA cannot do. */
class SpringTransactionManager extends JtaTransactionManager {
    private static final long serialVersionUID = 1L;

    private final transient VerdictTransactionManager manager;

    SpringTransactionManager(VerdictTransactionManager manager) {
        super(manager, manager);
        this.manager = manager;
    }

    @Override
    protected void applyIsolationLevel(JtaTransactionObject transaction, int level) {
        // Spring calls this before the transaction begins. doJtaBegin sets the level.
    }

    @Override
    protected void doJtaBegin(JtaTransactionObject transaction, TransactionDefinition definition)
            throws NotSupportedException, SystemException {
        try {
            super.doJtaBegin(transaction, definition);
        } catch (NotSupportedException error) {
            preventCommit(error);
            throw error;
        }
        int level = definition.getIsolationLevel();
        manager.configureConnections(
                level == TransactionDefinition.ISOLATION_DEFAULT ? Connection.TRANSACTION_NONE : level,
                definition.isReadOnly());
    }

    /** Callers of a nested block catch its errors, and would commit without work that was never tried. */
    private void preventCommit(NotSupportedException cause) {
        manager.synchronizationRegistry().registerInterposedSynchronization(new Synchronization() {
            @Override
            public void beforeCompletion() {
                throw new NestedTransactionNotSupportedException(
                        "a block with the propagation NESTED did not run: JTA has no nested transactions", cause);
            }

            @Override
            public void afterCompletion(int status) {
            }
        });
    }
}
