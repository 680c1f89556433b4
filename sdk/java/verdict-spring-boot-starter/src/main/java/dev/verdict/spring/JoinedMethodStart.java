package dev.verdict.spring;

import java.util.Set;
import org.springframework.transaction.support.TransactionSynchronization;

/** What an outermost {@code @Transactional} method in a caller's transaction has to take back at its end. */
final class JoinedMethodStart implements TransactionSynchronization {
    private final Runnable leave;
    /** Those of open-in-view. */
    private final Set<Object> outerFactories = BoundEntityManagers.holders().keySet();

    JoinedMethodStart(Runnable leave) {
        this.leave = leave;
    }

    /** Listeners need the entities for lazy loading. */
    void endEntityManagers(boolean hasListeners) {
        BoundEntityManagers.holders().forEach((factory, holder) -> {
            boolean isOwn = !outerFactories.contains(factory);
            if (BoundEntityManagers.HAS_HIBERNATE && isOwn) {
                Sessions.endEarly(factory, holder, hasListeners);
            } else if (BoundEntityManagers.HAS_HIBERNATE) {
                Sessions.endMethod(factory, holder);
            } else if (isOwn) {
                OpenInView.clear(holder);
            }
        });
    }

    @Override
    public void beforeCompletion() {
        leave.run();
    }
}
