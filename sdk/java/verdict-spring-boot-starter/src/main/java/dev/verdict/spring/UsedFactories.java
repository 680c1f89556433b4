package dev.verdict.spring;

import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import org.springframework.core.Ordered;
import org.springframework.transaction.support.TransactionSynchronization;

/** Notes a method's entity manager factories before Spring unbinds them. */
final class UsedFactories implements TransactionSynchronization, Ordered {
    private final Set<Object> factories = new HashSet<>();
    private Runnable releaseConnections = () -> { };

    /** {@code JpaTransactionManager} also has an entity manager in a method that does not use it. */
    UsedFactories(List<Object> ofApplication) {
        if (ofApplication.size() == 1) {
            factories.addAll(ofApplication);
        }
    }

    @Override
    public int getOrder() {
        return HIGHEST_PRECEDENCE;
    }

    @Override
    public void beforeCompletion() {
        Map<Object, Object> holders = BoundEntityManagers.holders();
        if (BoundEntityManagers.HAS_HIBERNATE && !holders.isEmpty()) {
            factories.addAll(holders.keySet());
            releaseConnections = Sessions.connectionReleaser(holders.values());
        }
    }

    Set<Object> get() {
        return factories;
    }

    /** A session may still hold the connection of its ended transaction. */
    void releaseConnections() {
        releaseConnections.run();
    }
}
