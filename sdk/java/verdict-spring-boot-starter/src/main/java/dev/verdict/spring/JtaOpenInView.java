package dev.verdict.spring;

import dev.verdict.spring.internal.Libraries;
import java.util.List;
import java.util.Map;
import org.springframework.core.Ordered;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionSynchronizationUtils;

/**
 * Open-in-view with {@code verdict.compatibility=jta}. Spring ignores the request's entity manager until a transaction
 * uses it, and REQUIRES_NEW shares it meanwhile. This departs from that only where a change to an entity would be lost,
 * or would outlive a rollback.
 */
final class JtaOpenInView implements TransactionSynchronization, Ordered {
    private final Map<Object, Object> holders;
    private final boolean isReadOnly = TransactionSynchronizationManager.isCurrentTransactionReadOnly();
    private List<TransactionSynchronization> springs = List.of();

    JtaOpenInView(Map<Object, Object> holders) {
        this.holders = holders;
    }

    /** Those that hold work of the transaction that has just been suspended. */
    static Map<Object, Object> holdersInUse() {
        if (!Libraries.HAS_HIBERNATE) {
            return Map.of();
        }
        boolean mayWrite = !TransactionSynchronizationManager.isCurrentTransactionReadOnly();
        Map<Object, Object> holders = BoundEntityManagers.holders();
        holders.values().removeIf(each -> !Sessions.isJoined(each) && !(mayWrite && Sessions.hasChanges(each)));
        return holders;
    }

    @Override
    public int getOrder() {
        return HIGHEST_PRECEDENCE;
    }

    void joinForCommit() {
        if (!isReadOnly) {
            Sessions.join(holders.values());
        }
    }

    @Override
    public void beforeCompletion() {
        springs = TransactionSynchronizationManager.getSynchronizations().stream()
                .filter(BoundEntityManagers::isForJpa).toList();
    }

    @Override
    public void afterCompletion(int status) {
        if (isReadOnly) {
            // A listener with an order runs before Spring restores the flush mode.
            TransactionSynchronizationUtils.invokeAfterCompletion(springs, status);
        } else if (status != STATUS_COMMITTED) {
            holders.values().stream().filter(Sessions::hasChanges).forEach(OpenInView::clear);
        }
    }
}
