package dev.verdict.spring;

import dev.verdict.spring.internal.tenants.SessionAnchor;
import jakarta.persistence.EntityManager;
import java.sql.Connection;
import java.util.Collection;
import java.util.List;
import java.util.Optional;
import org.hibernate.FlushMode;
import org.hibernate.engine.spi.SessionFactoryImplementor;
import org.hibernate.engine.spi.SessionImplementor;
import org.hibernate.resource.jdbc.spi.LogicalConnectionImplementor;
import org.hibernate.resource.transaction.spi.TransactionCoordinatorBuilder;
import org.springframework.dao.InvalidDataAccessApiUsageException;
import org.springframework.dao.support.DataAccessUtils;
import org.springframework.orm.jpa.EntityManagerFactoryInfo;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.orm.jpa.EntityManagerProxy;

/** Operations on Hibernate's sessions that JPA lacks. Loaded only in an application with Hibernate. */
final class Sessions {
    private Sessions() {
    }

    static List<SessionImplementor> of(Collection<Object> holders) {
        return holders.stream().map(holder -> unwrap(((EntityManagerHolder) holder).getEntityManager()))
                .filter(SessionImplementor.class::isInstance).map(SessionImplementor.class::cast)
                .filter(session -> !session.isClosed()).toList();
    }

    /** Avoids {@code isOpen}, which joins a session to the thread's transaction. */
    private static Object unwrap(EntityManager entities) {
        EntityManager target = entities instanceof EntityManagerProxy proxy ? proxy.getTargetEntityManager() : entities;
        return target instanceof SessionImplementor || !target.isOpen() ? target : target.getDelegate();
    }

    /** Returns what restores the modes. */
    static Runnable stopFlushes(Collection<Object> holders) {
        List<Runnable> restores = of(holders).stream().<Runnable>map(session -> {
            FlushMode mode = session.getHibernateFlushMode();
            session.setHibernateFlushMode(FlushMode.MANUAL);
            return () -> session.setHibernateFlushMode(mode);
        }).toList();
        return () -> restores.forEach(Runnable::run);
    }

    static boolean closesItself(Object holder) {
        return of(List.of(holder)).stream()
                .anyMatch(session -> session.getFactory().getSessionFactoryOptions().isAutoCloseSessionEnabled());
    }

    static boolean hasOtherTenant(Object holder) {
        return of(List.of(holder)).stream().anyMatch(Tenants::hasOther);
    }

    static boolean hasTenant(Object holder) {
        return of(List.of(holder)).stream().anyMatch(session -> Tenants.of(session).isPresent());
    }

    static Optional<SessionAnchor> findAnchor(Object holder) {
        return of(List.of(holder)).stream().findFirst().map(
                session -> session.getTransactionCoordinator() instanceof SessionCoordinator own ? own.anchor : null);
    }

    static boolean isHibernates(Object factory) {
        return unwrapFactory(factory) instanceof SessionFactoryImplementor;
    }

    static boolean isLocal(Object factory) {
        return isHibernates(factory) && unwrapJta(factory).isEmpty();
    }

    private static Object unwrapFactory(Object factory) {
        return factory instanceof EntityManagerFactoryInfo info ? info.getNativeEntityManagerFactory() : factory;
    }

    static boolean isForJta(SessionFactoryImplementor factory) {
        return factory.getServiceRegistry().getService(TransactionCoordinatorBuilder.class).isJta();
    }

    static Optional<SessionFactoryImplementor> unwrapJta(Object factory) {
        Object own = unwrapFactory(factory);
        return own instanceof SessionFactoryImplementor sessions && sessions.isOpen() && isForJta(sessions)
                ? Optional.of(sessions) : Optional.empty();
    }

    /** The result also works on sessions that Spring has closed since. */
    static Runnable connectionReleaser(Collection<Object> holders) {
        var connections = of(holders).stream().map(each -> each.getJdbcCoordinator().getLogicalConnection()).toList();
        return () -> connections.forEach(Sessions::release);
    }

    /** The call starts no branch. It makes a {@link TenantConnection} take the transaction's connection. */
    static void connect(EntityManager entities) {
        entities.unwrap(SessionImplementor.class).doWork(Connection::getAutoCommit);
    }

    /** Spares one with an open stream. */
    static void release(LogicalConnectionImplementor connection) {
        if (connection.isOpen() && connection.isPhysicallyConnected()
                && !connection.getResourceRegistry().hasRegisteredResources()) {
            connection.manualDisconnect();
        }
    }

    static void join(Collection<Object> holders) {
        of(holders).forEach(SessionImplementor::joinTransaction);
    }

    static void flush(Collection<Object> holders) {
        of(holders).forEach(SessionImplementor::flush);
    }

    static boolean isJoined(Object holder) {
        return of(List.of(holder)).stream().anyMatch(session -> session.getTransactionCoordinator().isJoined());
    }

    static boolean hasChanges(Object holder) {
        try {
            return of(List.of(holder)).stream().anyMatch(SessionImplementor::isDirty);
        } catch (RuntimeException notYetFitForAFlush) {
            return true;
        }
    }

    static RuntimeException translate(Object factory, RuntimeException error) {
        return factory instanceof EntityManagerFactoryInfo info && info.getJpaDialect() != null
                ? DataAccessUtils.translateIfNecessary(error, info.getJpaDialect()) : error;
    }

    /** Does what a commit would do for a session of open-in-view, which stays in its caller's transaction. */
    static void endMethod(Object factory, Object holder) {
        for (SessionImplementor session : of(List.of(holder))) {
            try {
                CompletionProcesses.runRepeatable(session);
            } catch (RuntimeException error) {
                throw translate(factory, error);
            }
        }
    }

    /**
     * Hibernate keeps a closed session until the JTA transaction ends. It would then check optimistic locks against the
     * work of later methods, and write changes to the entities that this method has returned.
     */
    static void endEarly(Object factory, Object holder, boolean keepsEntities) {
        for (SessionImplementor session : of(List.of(holder))) {
            requireWritten(session);
            try {
                session.getActionQueue().beforeTransactionCompletion();
            } catch (RuntimeException error) {
                throw translate(factory, error);
            }
            session.setHibernateFlushMode(FlushMode.MANUAL);
            if (!keepsEntities) {
                session.clear();
            }
        }
    }

    /** Without a caller, Spring refuses such a call at once if there is no transaction. */
    static void requireWritten(SessionImplementor session) {
        if (session.isOpenOrWaitingForAutoClose() && session.getHibernateFlushMode() == FlushMode.MANUAL
                && session.getActionQueue().areInsertionsOrDeletionsQueued()) {
            throw new InvalidDataAccessApiUsageException("an entity was persisted or removed, but never written: do "
                    + "that in a @Transactional method that is neither readOnly nor SUPPORTS");
        }
    }
}
