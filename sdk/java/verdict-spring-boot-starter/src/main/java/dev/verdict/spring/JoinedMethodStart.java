package dev.verdict.spring;

import dev.verdict.spring.internal.Libraries;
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
            if (!Libraries.HAS_HIBERNATE || !Sessions.isHibernates(factory)) {
                throw new IllegalStateException("in its caller's transaction, a service can use JPA only with "
                        + "Hibernate: another provider would write and cache entities beyond their methods");
            }
            if (outerFactories.contains(factory)) {
                Sessions.endMethod(factory, holder);
            } else {
                Sessions.endEarly(factory, holder, hasListeners);
            }
        });
    }

    @Override
    public void beforeCompletion() {
        leave.run();
    }
}
