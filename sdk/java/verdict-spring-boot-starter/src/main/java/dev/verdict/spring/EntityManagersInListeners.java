package dev.verdict.spring;

import dev.verdict.spring.internal.Libraries;
import dev.verdict.spring.internal.db.BoundConnections;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.ResourceHolderSupport;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionSynchronizationUtils;

/**
 * Keeps a transaction's entity managers as {@code JpaTransactionManager} does until its listeners have run: these can
 * load lazily, and REQUIRES_NEW gets other entity managers. Under JTA, Spring would close one before the commit, and
 * share that of open-in-view.
 */
final class EntityManagersInListeners implements TransactionSynchronization {
    private static final ThreadLocal<EntityManagersInListeners> LISTENED_TO = new ThreadLocal<>();

    private final List<TransactionSynchronization> taken = new ArrayList<>();
    private final List<Runnable> closes = new ArrayList<>();
    /** Of the transaction whose listener has begun this one. */
    private EntityManagersInListeners outer;
    private Map<Object, Object> hidden = Map.of();
    private Runnable restoreFlushes = () -> { };
    private boolean isReadOnly;
    private boolean hasEnded;
    private int status = STATUS_UNKNOWN;

    /** For a called service, whose listeners run after its request. */
    static void runWithNew(JpaScope jpa, Runnable listeners) {
        EntityManagersInListeners scope = new EntityManagersInListeners();
        try {
            scope.beforeListeners(jpa, true);
            listeners.run();
        } finally {
            scope.afterListeners();
        }
    }

    /** Within {@code afterCommit}, or within a listener's SUPPORTS method. */
    static boolean isListeningWithCallbacks() {
        return LISTENED_TO.get() != null && TransactionSynchronizationManager.isSynchronizationActive();
    }

    static void enterNotSupported(TransactionDefinition definition) {
        if (LISTENED_TO.get() == null) {
            return;
        }
        EntityManagersInListeners scope = new EntityManagersInListeners();
        scope.begin(definition);
        if (Libraries.HAS_SPRING_JDBC) {
            scope.hidden.putAll(BoundConnections.take());
        }
        TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
            @Override
            public void afterCompletion(int outcome) {
                scope.afterListeners();
            }
        });
    }

    void begin(TransactionDefinition definition) {
        isReadOnly = definition.isReadOnly();
        outer = LISTENED_TO.get();
        if (outer == null) {
            return;
        }
        LISTENED_TO.remove();
        // What a read-only transaction or the listener has changed in the entities must not be written.
        boolean isApart = outer.isReadOnly && !isReadOnly
                || definition.getPropagationBehavior() != TransactionDefinition.PROPAGATION_REQUIRED;
        hidden = BoundEntityManagers.holders();
        hidden.values().removeIf(holder -> !isApart && !(Libraries.HAS_HIBERNATE
                && (Sessions.hasOtherTenant(holder) || !isReadOnly && Sessions.hasChanges(holder))));
        hidden.keySet().forEach(TransactionSynchronizationManager::unbindResource);
        markSynchronized(false);
    }

    boolean isInListener() {
        return outer != null;
    }

    /** Spring registers no callback for a marked one, so that it stays bound in the listeners' methods. */
    private static void markSynchronized(boolean isMarked) {
        BoundEntityManagers.holders().values()
                .forEach(holder -> ((ResourceHolderSupport) holder).setSynchronizedWithTransaction(isMarked));
    }

    @Override
    public void beforeCommit(boolean readOnly) {
        if (BoundEntityManagers.canServeListeners()) {
            taken.addAll(BoundEntityManagers.takeSynchronizations());
        }
    }

    @Override
    public void suspend() {
        if (!hasEnded) {
            taken.forEach(TransactionSynchronization::suspend);
        }
    }

    @Override
    public void resume() {
        if (!hasEnded) {
            taken.forEach(TransactionSynchronization::resume);
        }
    }

    /** Spring has closed the entity managers before a rollback. That loses nothing, as Hibernate would clear them. */
    void beforeListeners(JpaScope jpa, boolean hasListeners) {
        if (hasEnded) {
            return;
        }
        jpa.releaseConnections();
        if (hasListeners && closes.isEmpty()) {
            closes.addAll(jpa.openForListeners());
        }
        Map<Object, Object> holders = BoundEntityManagers.holders();
        if (holders.isEmpty() && !jpa.hasWrappedPool()) {
            return;
        }
        hasEnded = true;
        LISTENED_TO.set(this);
        if (TransactionSynchronizationManager.isSynchronizationActive()) {
            TransactionSynchronizationManager.registerSynchronization(this);
            taken.addAll(BoundEntityManagers.takeSynchronizations());
        }
        // A lazy load joins the session to the listener's transaction.
        if (Libraries.HAS_HIBERNATE) {
            restoreFlushes = Sessions.stopFlushes(holders.values());
        }
    }

    @Override
    public void afterCompletion(int outcome) {
        status = outcome;
    }

    void afterListeners() {
        LISTENED_TO.set(outer);
        restoreFlushes.run();
        TransactionSynchronizationUtils.invokeAfterCompletion(taken, status);
        closes.forEach(Runnable::run);
        hidden.forEach(TransactionSynchronizationManager::bindResource);
        if (outer != null) {
            markSynchronized(true);
        }
    }
}
