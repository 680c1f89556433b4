package dev.verdict.spring;

import java.util.HashMap;
import java.util.Map;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Tenants with {@code verdict.compatibility=jta}, for one transaction and its listeners, or for one NOT_SUPPORTED
 * method. Spring lets an inner one share the request's entity manager, whose tenant is fixed. This takes that entity
 * manager from a method that works, or may work, for another tenant.
 */
final class JtaTenants {
    private static final ThreadLocal<JtaTenants> INNERMOST = new ThreadLocal<>();

    private final JtaTenants outer = INNERMOST.get();
    private final boolean isTransaction;
    private final Map<Object, Object> hidden = new HashMap<>();
    /** From the NOT_SUPPORTED method around this transaction. */
    private final Map<Object, Object> borrowed = new HashMap<>();

    private JtaTenants(boolean isTransaction) {
        this.isTransaction = isTransaction;
        INNERMOST.set(this);
        if (outer == null) {
            return;
        }
        if (!outer.isTransaction) {
            borrowed.putAll(outer.hidden);
            borrowed.keySet().removeIf(TransactionSynchronizationManager::hasResource);
            borrowed.forEach(TransactionSynchronizationManager::bindResource);
        }
        hidden.putAll(BoundEntityManagers.holders());
        hidden.values().removeIf(each -> !(isTransaction ? Sessions.hasOtherTenant(each) : Sessions.hasTenant(each)));
        hidden.keySet().forEach(TransactionSynchronizationManager::unbindResource);
    }

    static JtaTenants enterTransaction() {
        return new JtaTenants(true);
    }

    static void enterNotSupported() {
        if (INNERMOST.get() == null) {
            return;
        }
        JtaTenants scope = new JtaTenants(false);
        TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
            @Override
            public void afterCompletion(int status) {
                scope.leave();
            }
        });
    }

    /** Within {@code afterCommit}, Spring reports the end of a NOT_SUPPORTED method only if it suspends something. */
    static boolean hasListenerChangedTenant() {
        return INNERMOST.get() != null && INNERMOST.get().isTransaction
                && TransactionSynchronizationManager.isSynchronizationActive()
                && BoundEntityManagers.holders().values().stream().anyMatch(Sessions::hasOtherTenant);
    }

    /** The transaction may still change their entities. */
    Map<Object, Object> hidden() {
        return hidden;
    }

    void leave() {
        INNERMOST.set(outer);
        hidden.forEach((factory, holder) -> {
            TransactionSynchronizationManager.unbindResourceIfPossible(factory);
            TransactionSynchronizationManager.bindResource(factory, holder);
        });
        borrowed.keySet().forEach(TransactionSynchronizationManager::unbindResourceIfPossible);
    }
}
