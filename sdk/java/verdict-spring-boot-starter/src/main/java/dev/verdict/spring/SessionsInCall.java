package dev.verdict.spring;

import jakarta.transaction.Synchronization;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.util.ArrayList;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import org.hibernate.FlushMode;
import org.hibernate.engine.spi.SessionImplementor;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * The sessions of a called service. Without a caller they write nothing outside of {@code @Transactional} methods. In a
 * caller's transaction Hibernate would flush them, so there they have the flush mode MANUAL. Within a method that
 * writes, Spring lifts it for the sessions that it has bound, and this class for those of the application.
 */
final class SessionsInCall implements Synchronization, MethodObserver {
    /** With the modes that they had. */
    private final Map<SessionImplementor, FlushMode> manual = new IdentityHashMap<>();
    private final List<SessionImplementor> inMethod = new ArrayList<>();
    /** Spring unbinds them while their method is suspended. */
    private final Set<SessionImplementor> everBound = Collections.newSetFromMap(new IdentityHashMap<>());

    static void add(TransactionSynchronizationRegistry registry, SessionImplementor session) {
        if (registry.getRollbackOnly()) {
            return;
        }
        var all = (SessionsInCall) registry.getResource(MethodObserver.class);
        if (all == null) {
            all = new SessionsInCall();
            registry.putResource(MethodObserver.class, all);
            registry.registerInterposedSynchronization(all);
        }
        all.add(session);
    }

    private synchronized void add(SessionImplementor session) {
        manual.keySet().stream().filter(SessionImplementor::isClosed).forEach(Sessions::requireWritten);
        manual.keySet().removeIf(SessionImplementor::isClosed);
        if (TransactionSynchronizationManager.isSynchronizationActive()) {
            inMethod.add(session);
        } else {
            setManual(session);
        }
    }

    private void setManual(SessionImplementor session) {
        manual.put(session, session.getHibernateFlushMode());
        session.setHibernateFlushMode(FlushMode.MANUAL);
    }

    @Override
    public synchronized void startMethod() {
        everBound.addAll(Sessions.of(BoundEntityManagers.holders().values()));
        if (!TransactionSynchronizationManager.isActualTransactionActive()) {
            return;
        }
        for (SessionImplementor session : List.copyOf(manual.keySet())) {
            if (!session.isClosed() && !everBound.contains(session)) {
                session.setHibernateFlushMode(manual.remove(session));
                inMethod.add(session);
            }
        }
    }

    @Override
    public synchronized void endMethod() {
        List<SessionImplementor> bound = Sessions.of(BoundEntityManagers.holders().values());
        // A flush can open further sessions.
        while (!inMethod.isEmpty()) {
            SessionImplementor session = inMethod.remove(0);
            if (bound.contains(session) || session.getHibernateFlushMode() == FlushMode.MANUAL) {
                continue;
            }
            if (TransactionSynchronizationManager.isActualTransactionActive()) {
                // Unlike flush(), it also works after close().
                session.flushBeforeTransactionCompletion();
            }
            setManual(session);
        }
    }

    @Override
    public synchronized void beforeCompletion() {
        manual.keySet().forEach(Sessions::requireWritten);
    }

    /** One may outlive the request. */
    @Override
    public synchronized void afterCompletion(int status) {
        // A method reference would name an interface that lacks the method in Hibernate 7.
        manual.forEach((session, mode) -> session.setHibernateFlushMode(mode));
    }
}
