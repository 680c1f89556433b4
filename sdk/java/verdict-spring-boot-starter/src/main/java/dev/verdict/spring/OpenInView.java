package dev.verdict.spring;

import dev.verdict.spring.internal.tenants.SessionAnchor;
import dev.verdict.spring.internal.tenants.WrappedPool;
import jakarta.persistence.EntityManagerFactory;
import org.springframework.orm.jpa.EntityManagerFactoryInfo;
import org.springframework.orm.jpa.EntityManagerFactoryUtils;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Loaded only in an application with JPA. */
final class OpenInView {
    private OpenInView() {
    }

    /** From Spring 7 on, a holder may have only a stateless session. */
    static boolean isEmpty(Object holder) {
        try {
            return ((EntityManagerHolder) holder).getEntityManager() == null;
        } catch (IllegalStateException none) {
            return true;
        }
    }

    static void clear(Object holder) {
        ((EntityManagerHolder) holder).getEntityManager().clear();
    }

    /** As in plain Spring Boot, a data source then chooses its tenant at the start of the transaction. */
    static void openInTransaction(Object factory, boolean connects) {
        try {
            var entities =
                    EntityManagerFactoryUtils.doGetTransactionalEntityManager((EntityManagerFactory) factory, null);
            if (connects && !WrappedPool.isLazy(((EntityManagerFactoryInfo) factory).getDataSource())) {
                Sessions.connect(entities);
            }
        } catch (RuntimeException error) {
            // Spring could not end the transaction from here. A method that needs JPA gets the error again.
        }
    }

    /** Gives the thread an entity manager, unless it has one. Returns what closes it. */
    static Runnable open(Object key, SessionAnchor closed) {
        if (!(key instanceof EntityManagerFactory factory) || !factory.isOpen() || Sessions.isLocal(key)
                || TransactionSynchronizationManager.hasResource(key) || SuspendedRequest.holds(key)) {
            return () -> { };
        }
        EntityManagerHolder holder;
        try {
            holder = new EntityManagerHolder(factory.createEntityManager());
        } catch (RuntimeException error) {
            // Such as a missing tenant. A listener that needs JPA gets the error again.
            return () -> { };
        }
        holder.setSynchronizedWithTransaction(true);
        if (closed != null) {
            Sessions.findAnchor(holder).ifPresent(anchor -> anchor.follow(closed));
        }
        if (!Sessions.closesItself(holder)) {
            TransactionSynchronizationManager.bindResource(key, holder);
        }
        return () -> {
            TransactionSynchronizationManager.unbindResourceIfPossible(key);
            EntityManagerFactoryUtils.closeEntityManager(holder.getEntityManager());
        };
    }

    /**
     * Joins a request's entity manager to the transaction that begins, as {@code JpaTransactionManager} does. Under
     * JTA, Spring waits for its next use, so the changes of a method that only sets fields would be lost.
     */
    static void join(Object key, Object holder) {
        if (key instanceof EntityManagerFactory factory && ((EntityManagerHolder) holder).getEntityManager().isOpen()) {
            EntityManagerFactoryUtils.doGetTransactionalEntityManager(factory, null);
        }
    }
}
