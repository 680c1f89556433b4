package dev.verdict.spring;

import jakarta.persistence.EntityManager;
import jakarta.persistence.FlushModeType;
import jakarta.transaction.Synchronization;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.Map;
import java.util.Set;
import org.springframework.orm.jpa.EntityManagerHolder;

/**
 * The entity managers that a called service makes outside of {@code @Transactional} methods: for open-in-view, or for
 * one query. Without a caller they write nothing. In a caller's transaction Hibernate would flush them, so they get the
 * flush mode MANUAL, which Spring lifts within a method that writes.
 */
final class EntityManagersOutsideMethods implements Synchronization {
    /** With the modes that they had. */
    private final Map<EntityManager, FlushModeType> manual = new IdentityHashMap<>();
    /** Spring unbinds them while their method is suspended. */
    private final Set<Object> everBound = Collections.newSetFromMap(new IdentityHashMap<>());

    static void add(TransactionSynchronizationRegistry registry, EntityManager entities) {
        if (registry.getRollbackOnly()) {
            return;
        }
        var all = (EntityManagersOutsideMethods) registry.getResource(EntityManagersOutsideMethods.class);
        if (all == null) {
            all = new EntityManagersOutsideMethods();
            registry.putResource(EntityManagersOutsideMethods.class, all);
            registry.putResource(JoinedMethodStart.class, (Runnable) all::releaseUnbound);
            registry.registerInterposedSynchronization(all);
        }
        all.setManual(entities);
    }

    private synchronized void setManual(EntityManager entities) {
        manual.keySet().stream().filter(each -> !each.isOpen()).forEach(Sessions::requireWritten);
        manual.keySet().removeIf(each -> !each.isOpen());
        manual.put(entities, entities.getFlushMode());
        entities.setProperty("org.hibernate.flushMode", "MANUAL");
    }

    /** Spring does not know the entity managers that the application has made itself, and those may now write. */
    private synchronized void releaseUnbound() {
        BoundEntityManagers.holders().values()
                .forEach(holder -> everBound.add(((EntityManagerHolder) holder).getEntityManager().getDelegate()));
        manual.forEach((entities, mode) -> {
            if (entities.isOpen() && !everBound.contains(entities.getDelegate())) {
                entities.setFlushMode(mode);
            }
        });
    }

    @Override
    public synchronized void beforeCompletion() {
        manual.keySet().forEach(Sessions::requireWritten);
    }

    /** One may outlive the request. */
    @Override
    public synchronized void afterCompletion(int status) {
        manual.forEach((entities, mode) -> {
            if (entities.isOpen()) {
                entities.setFlushMode(mode);
            }
        });
    }
}
