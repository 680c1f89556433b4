package dev.verdict.spring;

import dev.verdict.spring.internal.Libraries;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** What Spring keeps of JPA in this thread. Classes are compared by name, because an application need not have them. */
final class BoundEntityManagers {
    /** Under this key of a transaction, the inbox finds {@link #flush}. */
    static final String FLUSH = "dev.verdict.flush";
    private static final String HOLDER = "org.springframework.orm.jpa.EntityManagerHolder";
    private static final String SYNCHRONIZATION = "org.springframework.orm.jpa.EntityManagerFactoryUtils$";

    private BoundEntityManagers() {
    }

    /** By their factories. Those of local transactions are left alone. */
    static Map<Object, Object> holders() {
        Map<Object, Object> holders = new HashMap<>(TransactionSynchronizationManager.getResourceMap());
        holders.values().removeIf(each -> !each.getClass().getName().equals(HOLDER) || OpenInView.isEmpty(each));
        holders.keySet().removeIf(factory -> Libraries.HAS_HIBERNATE && Sessions.isLocal(factory));
        return holders;
    }

    /** Returns whether entities had changes. */
    static boolean flush() {
        List<Object> changed = holders().values().stream().filter(Sessions::hasChanges).toList();
        Sessions.flush(changed);
        return !changed.isEmpty();
    }

    static boolean canServeListeners() {
        Map<Object, Object> holders = holders();
        return Libraries.HAS_HIBERNATE && !holders.isEmpty()
                && holders.values().stream().noneMatch(Sessions::closesItself);
    }

    /** A connection from before a transaction would be no part of it. */
    static void releaseConnections() {
        Map<Object, Object> holders = holders();
        if (Libraries.HAS_HIBERNATE && !holders.isEmpty()) {
            Sessions.connectionReleaser(holders.values()).run();
        }
    }

    static boolean isForJpa(TransactionSynchronization synchronization) {
        return synchronization.getClass().getName().startsWith(SYNCHRONIZATION);
    }

    /** Spring no longer calls the returned ones. */
    static List<TransactionSynchronization> takeSynchronizations() {
        List<TransactionSynchronization> all = TransactionSynchronizationManager.getSynchronizations();
        TransactionSynchronizationManager.clearSynchronization();
        TransactionSynchronizationManager.initSynchronization();
        all.stream().filter(each -> !isForJpa(each))
                .forEach(TransactionSynchronizationManager::registerSynchronization);
        return all.stream().filter(BoundEntityManagers::isForJpa).toList();
    }
}
