package dev.verdict.spring;

import dev.verdict.jta.internal.AfterReply.Need;
import dev.verdict.spring.internal.caches.CacheRules;
import jakarta.persistence.CacheRetrieveMode;
import jakarta.persistence.CacheStoreMode;
import jakarta.transaction.Status;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.util.function.Supplier;
import org.hibernate.cache.spi.access.AccessType;
import org.hibernate.engine.spi.SessionFactoryImplementor;
import org.hibernate.engine.spi.SessionImplementor;

/**
 * Keeps a called service away from Hibernate's second-level cache. The request's earlier methods have not committed, so
 * it would share their work with other requests, and read entries that they have outdated.
 */
final class CachesInCall {
    private CachesInCall() {
    }

    static void bypass(SessionImplementor session, TransactionSynchronizationRegistry registry) {
        SessionFactoryImplementor factory = session.getFactory();
        var options = factory.getSessionFactoryOptions();
        if (!options.isSecondLevelCacheEnabled() && !options.isQueryCacheEnabled()) {
            return;
        }
        if (!factory.getProperties().containsKey(HibernateServices.DEFERS_CACHES)) {
            registry.setRollbackOnly();
            throw new IllegalStateException(CacheRules.MUST_CHOOSE);
        }
        session.setProperty("jakarta.persistence.cache.retrieveMode", CacheRetrieveMode.BYPASS);
        session.setProperty("jakarta.persistence.cache.storeMode", CacheStoreMode.BYPASS);
        var actions = session.getActionQueue();
        Supplier<Need> need = () -> actions.hasAfterTransactionActions() ? Need.BRANCHES : Need.OUTCOME;
        DeferredListeners.of(registry).addBeforeListeners(need, status -> {
            if (actions.hasAfterTransactionActions()) {
                evictTransactional(factory);
            }
            actions.afterTransactionCompletion(status == Status.STATUS_COMMITTED);
        });
    }

    /** With this strategy, Hibernate 6 neither updates nor removes an entry that it bypasses. */
    private static void evictTransactional(SessionFactoryImplementor factory) {
        factory.getMappingMetamodel().forEachEntityDescriptor(entity -> {
            var cache = entity.getCacheAccessStrategy();
            if (cache != null && cache.getAccessType() == AccessType.TRANSACTIONAL) {
                cache.evictAll();
            }
        });
    }
}
