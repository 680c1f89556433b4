package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.Proxies;
import dev.verdict.spring.internal.tenants.SessionAnchor;
import jakarta.transaction.Transaction;
import java.lang.reflect.Method;
import java.sql.SQLException;
import org.hibernate.engine.spi.SessionImplementor;
import org.hibernate.engine.spi.SharedSessionContractImplementor;
import org.hibernate.engine.transaction.jta.platform.spi.JtaPlatform;
import org.hibernate.resource.transaction.backend.jdbc.internal.JdbcResourceLocalTransactionCoordinatorBuilderImpl;
import org.hibernate.resource.transaction.backend.jta.internal.JtaTransactionCoordinatorImpl;
import org.hibernate.resource.transaction.spi.SynchronizationRegistry;
import org.hibernate.resource.transaction.spi.TransactionCoordinator;
import org.hibernate.resource.transaction.spi.TransactionCoordinatorBuilder;
import org.hibernate.resource.transaction.spi.TransactionCoordinatorOwner;
import org.hibernate.resource.transaction.spi.TransactionObserver;
import org.springframework.aop.support.AopUtils;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * A session's transaction coordinator with {@code verdict.compatibility=plain}. A transaction that the session begins
 * is local to its connection. Hibernate would begin a JTA transaction, which the thread's later methods would join if
 * the application never ends it.
 *
 * <p>It also fits the session into the call in which it is used. Hibernate has no event for a new session, but pulses
 * the coordinator before each operation.
 */
@SuppressWarnings("serial") // A session makes a new one when it is deserialized.
final class SessionCoordinator extends JtaTransactionCoordinatorImpl {
    final SessionAnchor anchor;
    private final SharedSessionContractImplementor session;
    private final VerdictTransactionManager manager;
    private final TransactionCoordinator local;
    private boolean isLocal;
    /** The constructor of a stateful session pulses once, and then overwrites the flush mode. */
    private boolean isConstructed;
    private boolean isWatched;
    private Transaction call;

    SessionCoordinator(TransactionCoordinatorBuilder builder, TransactionCoordinatorOwner owner,
            TransactionCoordinatorBuilder.Options options, SharedSessionContractImplementor session,
            VerdictTransactionManager manager, SessionAnchor anchor) {
        super(builder, owner, options.shouldAutoJoinTransaction(),
                session.getFactory().getServiceRegistry().getService(JtaPlatform.class),
                session.getFactory().getSessionFactoryOptions().isPreferUserTransaction(),
                session.getFactory().getSessionFactoryOptions().isJtaTrackByThread());
        this.anchor = anchor;
        this.session = session;
        this.manager = manager;
        local = new JdbcResourceLocalTransactionCoordinatorBuilderImpl().buildTransactionCoordinator(owner, options);
        isConstructed = !(session instanceof SessionImplementor);
    }

    boolean isLocal() {
        return isLocal;
    }

    @Override
    public void pulse() {
        if (isLocal || isConstructed && hasEarlierCursor()) {
            return;
        }
        super.pulse();
        // The superclass's constructor pulses too.
        if (isConstructed && !session.isClosed()) {
            beforeOperation();
        }
        isConstructed = true;
    }

    /** As Spring Batch's readers have. The end of a transaction that the session had joined would close it. */
    private boolean hasEarlierCursor() {
        return !super.isJoined() && manager.getTransaction() != null
                && session.getJdbcCoordinator().getLogicalConnection().getResourceRegistry().hasRegisteredResources();
    }

    private void beforeOperation() {
        isWatched = isWatched || OwnTransaction.watch(session, manager);
        if (IncomingCall.isJoined(manager) && call != manager.getTransaction()
                && session instanceof SessionImplementor stateful) {
            // First, because the following calls pulse too.
            call = manager.getTransaction();
            CachesInCall.bypass(stateful, manager.synchronizationRegistry());
            SessionsInCall.add(manager.synchronizationRegistry(), stateful);
        }
        boolean isInSupports = IncomingCall.isJoined(manager)
                && TransactionSynchronizationManager.isSynchronizationActive()
                && !TransactionSynchronizationManager.isActualTransactionActive();
        if (isInSupports) {
            Sessions.stopFlushes(BoundEntityManagers.holders().values());
        }
    }

    /** Hibernate keeps the result, so it follows the mode. */
    @Override
    public TransactionDriver getTransactionDriverControl() {
        return Proxies.of(TransactionDriver.class, this::drive);
    }

    private Object drive(Method method, Object[] arguments) throws Throwable {
        if (method.getName().equals("begin")) {
            beginLocal();
            return null;
        }
        TransactionDriver driver = isLocal ? local.getTransactionDriverControl() : super.getTransactionDriverControl();
        try {
            return AopUtils.invokeJoinpointUsingReflection(driver, method, arguments);
        } finally {
            if (method.getName().equals("commit") || method.getName().equals("rollback")) {
                isLocal = isLocal && local.isJoined();
            }
        }
    }

    private void beginLocal() {
        var connection = session.getJdbcCoordinator().getLogicalConnection();
        try {
            // Under JTA, Hibernate releases a connection after each statement, unless another is open.
            connection.getResourceRegistry().register(connection.getPhysicalConnection().createStatement(), false);
        } catch (SQLException error) {
            throw session.getJdbcServices().getSqlExceptionHelper().convert(error, "could not begin a transaction");
        }
        isLocal = true;
        try {
            local.setTimeOut(getTimeOut());
            local.getTransactionDriverControl().begin();
        } finally {
            isLocal = local.isJoined();
        }
    }

    @Override
    public boolean isJoined() {
        return isLocal ? local.isJoined() : super.isJoined();
    }

    @Override
    public SynchronizationRegistry getLocalSynchronizations() {
        return isLocal ? local.getLocalSynchronizations() : super.getLocalSynchronizations();
    }

    @Override
    public void addObserver(TransactionObserver observer) {
        super.addObserver(observer);
        local.addObserver(observer);
    }

    @Override
    public void removeObserver(TransactionObserver observer) {
        super.removeObserver(observer);
        local.removeObserver(observer);
    }
}
