package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.VerdictTransactionManager;
import jakarta.transaction.Transaction;
import org.hibernate.engine.spi.SessionImplementor;
import org.hibernate.engine.spi.SharedSessionContractImplementor;
import org.hibernate.engine.transaction.jta.platform.spi.JtaPlatform;
import org.hibernate.resource.transaction.backend.jta.internal.JtaTransactionCoordinatorImpl;
import org.hibernate.resource.transaction.spi.TransactionCoordinatorBuilder;
import org.hibernate.resource.transaction.spi.TransactionCoordinatorOwner;

/**
 * Fits a session into {@code verdict.compatibility=plain}, and into the call in which it is used. Hibernate has no
 * event for a new session, but pulses its transaction coordinator before each operation.
 */
@SuppressWarnings("serial") // A session makes a new one when it is deserialized.
final class SessionCoordinator extends JtaTransactionCoordinatorImpl {
    private final SharedSessionContractImplementor session;
    private final VerdictTransactionManager manager;
    /** The constructor of a stateful session pulses once, and then overwrites the flush mode. */
    private boolean isConstructed;
    private boolean isWatched;
    private Transaction call;

    SessionCoordinator(TransactionCoordinatorBuilder builder, TransactionCoordinatorOwner owner, boolean joins,
            SharedSessionContractImplementor session, VerdictTransactionManager manager) {
        super(builder, owner, joins, session.getFactory().getServiceRegistry().getService(JtaPlatform.class),
                session.getFactory().getSessionFactoryOptions().isPreferUserTransaction(),
                session.getFactory().getSessionFactoryOptions().isJtaTrackByThread());
        this.session = session;
        this.manager = manager;
        isConstructed = !(session instanceof SessionImplementor);
        // A stateless session reads the cache without a pulse.
        if (isConstructed && IncomingCall.isJoined(manager)) {
            CachesInCall.keepBypassing(session);
        }
    }

    @Override
    public void pulse() {
        super.pulse();
        // The superclass's constructor pulses too.
        if (isConstructed && !session.isClosed()) {
            beforeOperation();
        }
        isConstructed = true;
    }

    private void beforeOperation() {
        isWatched = isWatched || OwnTransaction.watch(session, manager);
        if (!IncomingCall.isJoined(manager)) {
            return;
        }
        if (call != manager.getTransaction() && session instanceof SessionImplementor stateful) {
            // First, because the following calls pulse too.
            call = manager.getTransaction();
            CachesInCall.bypass(stateful, manager.synchronizationRegistry());
            SessionsInCall.add(manager.synchronizationRegistry(), stateful);
        }
        CachesInCall.keepBypassing(session);
    }
}
