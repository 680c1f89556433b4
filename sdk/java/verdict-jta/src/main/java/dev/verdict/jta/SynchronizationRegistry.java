package dev.verdict.jta;

import jakarta.transaction.Synchronization;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.util.Objects;

/** Access to the thread's transaction for libraries such as Hibernate. */
final class SynchronizationRegistry implements TransactionSynchronizationRegistry {
    private final VerdictTransactionManager manager;

    SynchronizationRegistry(VerdictTransactionManager manager) {
        this.manager = manager;
    }

    /** The xid, as a {@link java.util.UUID}. */
    @Override
    public Object getTransactionKey() {
        JtaTransaction current = manager.current();
        return current == null ? null : current.xid;
    }

    @Override
    public void putResource(Object key, Object value) {
        manager.requireCurrent().values.put(Objects.requireNonNull(key), value);
    }

    @Override
    public Object getResource(Object key) {
        return manager.requireCurrent().values.get(Objects.requireNonNull(key));
    }

    @Override
    public void registerInterposedSynchronization(Synchronization synchronization) {
        manager.requireCurrent().registerInterposed(synchronization);
    }

    @Override
    public int getTransactionStatus() {
        return manager.getStatus();
    }

    @Override
    public void setRollbackOnly() {
        manager.setRollbackOnly();
    }

    @Override
    public boolean getRollbackOnly() {
        return manager.requireCurrent().isDoomed();
    }
}
