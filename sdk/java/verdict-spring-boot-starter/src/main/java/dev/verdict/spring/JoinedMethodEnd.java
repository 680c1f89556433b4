package dev.verdict.spring;

import dev.verdict.jta.internal.AfterReply.Need;
import jakarta.transaction.Status;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.util.List;
import org.springframework.transaction.jta.JtaAfterCompletionSynchronization;
import org.springframework.transaction.support.ResourceHolderSynchronization;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionSynchronizationUtils;

/**
 * Ends an outermost {@code @Transactional} method in a caller's transaction. Spring would run {@code afterCommit} at
 * once, so this moves the method's callbacks to the JTA transaction.
 */
final class JoinedMethodEnd implements TransactionSynchronization {
    /** A resource of the transaction, once a method has rolled it back. */
    static final Object HAS_FAILED = new Object();
    private static final Logger LOG = System.getLogger(DeferredListeners.class.getName());

    private final TransactionSynchronizationRegistry registry;
    private final ListenerThreads threads;
    private final JpaScope jpa;
    private boolean hasSucceeded;

    JoinedMethodEnd(TransactionSynchronizationRegistry registry, ListenerThreads threads, JpaScope jpa) {
        this.registry = registry;
        this.threads = threads;
        this.jpa = jpa;
    }

    /** The request's next method may have another entity manager, and has to see these changes. */
    @Override
    public void beforeCommit(boolean isReadOnly) {
        if (registry.getRollbackOnly()) {
            return;
        }
        if (TransactionSynchronizationManager.isActualTransactionActive()
                && !TransactionSynchronizationManager.isCurrentTransactionReadOnly()) {
            TransactionSynchronizationUtils.triggerFlush();
        }
        if (registry.getResource(MethodObserver.class) instanceof MethodObserver sessions) {
            sessions.endMethod();
        }
        List<TransactionSynchronization> all = TransactionSynchronizationManager.getSynchronizations();
        boolean hasListeners = JpaScope.haveListener(all);
        if (hasListeners) {
            threads.requireTenantsToFollow();
        }
        for (TransactionSynchronization each : all) {
            if (each instanceof JoinedMethodStart start) {
                start.endEntityManagers(hasListeners);
            }
        }
        hasSucceeded = true;
    }

    @Override
    public void beforeCompletion() {
        if (!hasSucceeded) {
            // Spring would do it only after this.
            registry.setRollbackOnly();
        }
        List<TransactionSynchronization> now = BoundEntityManagers.takeSynchronizations();
        List<TransactionSynchronization> later = TransactionSynchronizationManager.getSynchronizations();
        TransactionSynchronizationManager.clearSynchronization();
        TransactionSynchronizationManager.initSynchronization();
        // With open-in-view, the next method would inherit a read-only method's flush mode, and lose its changes.
        TransactionSynchronizationUtils.invokeAfterCompletion(now, STATUS_COMMITTED);
        jpa.leaveTenant(registry);
        defer(registry, later, jpa, threads, false);
    }

    static void defer(TransactionSynchronizationRegistry registry, List<TransactionSynchronization> callbacks,
            JpaScope jpa, ListenerThreads threads, boolean hasFailed) {
        try {
            DeferredListeners listeners = DeferredListeners.of(registry);
            Runnable run = () -> new JtaAfterCompletionSynchronization(callbacks)
                    .afterCompletion(hasFailed ? Status.STATUS_ROLLEDBACK : listeners.outcome());
            boolean hasListeners = JpaScope.haveListener(callbacks);
            if (hasListeners && (hasFailed || registry.getRollbackOnly())) {
                threads.requireTenantsToFollow();
            }
            if (hasListeners) {
                threads.requireWrappersToFollow(registry);
            }
            // Those of Kafka and RabbitMQ commit their own transactions afterwards.
            boolean hasResources = callbacks.stream().anyMatch(ResourceHolderSynchronization.class::isInstance);
            listeners.add(hasListeners || hasResources ? Need.OUTCOME : Need.NOTHING,
                    hasListeners ? threads.prepare(() -> EntityManagersInListeners.runWithNew(jpa, run)) : run);
        } catch (RuntimeException error) {
            // After a timeout, or if they cannot have their tenant later, they hear of the rollback at once.
            if (!registry.getRollbackOnly()) {
                LOG.log(Level.ERROR, "rolling back, because listeners cannot wait for the caller's outcome", error);
                DeferredListeners.refuse(registry, error);
            }
            TransactionSynchronizationUtils.invokeAfterCompletion(
                    callbacks, TransactionSynchronization.STATUS_ROLLED_BACK);
        }
    }
}
