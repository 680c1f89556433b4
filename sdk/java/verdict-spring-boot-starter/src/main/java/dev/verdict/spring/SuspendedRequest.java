package dev.verdict.spring;

import dev.verdict.spring.internal.Libraries;
import jakarta.transaction.SystemException;
import jakarta.transaction.Transaction;
import java.util.Map;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * A caller's transaction that an outermost method has suspended, with the entity managers of open-in-view. Without a
 * caller the method would share these. Here they have joined the caller's transaction, and with a second entity
 * manager, changes to the entities of the other would be lost.
 */
record SuspendedRequest(Transaction transaction, Map<Object, Object> holders) {
    private static SuspendedRequest current() {
        return (SuspendedRequest) TransactionSynchronizationManager.getResource(SuspendedRequest.class);
    }

    static boolean holds(Object factory) {
        return current() != null && current().holders.containsKey(factory);
    }

    static void checkNewEntityManager(Object factory, Runnable close) {
        if (holds(factory)) {
            close.run();
            throw current().refuse();
        }
    }

    static void checkCommit() {
        SuspendedRequest request = current();
        if (request != null && Libraries.HAS_HIBERNATE
                && request.holders.values().stream().anyMatch(Sessions::hasChanges)) {
            throw request.refuse();
        }
    }

    private IllegalTransactionStateException refuse() {
        var refusal = new IllegalTransactionStateException("the request's entities belong to its caller's "
                + "transaction, so an outermost REQUIRES_NEW or NOT_SUPPORTED method cannot use JPA: call it from a "
                + "@Transactional method, or set spring.jpa.open-in-view=false");
        try {
            transaction.setRollbackOnly();
        } catch (SystemException error) {
            refusal.addSuppressed(error);
        }
        return refusal;
    }
}
