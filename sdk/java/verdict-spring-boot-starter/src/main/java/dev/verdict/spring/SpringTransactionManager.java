package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.JpaFactories;
import dev.verdict.spring.internal.Libraries;
import dev.verdict.spring.internal.db.BoundConnections;
import jakarta.transaction.NotSupportedException;
import jakarta.transaction.Synchronization;
import jakarta.transaction.SystemException;
import jakarta.transaction.Transaction;
import jakarta.transaction.UserTransaction;
import java.sql.Connection;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import org.springframework.transaction.InvalidIsolationLevelException;
import org.springframework.transaction.NestedTransactionNotSupportedException;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.UnexpectedRollbackException;
import org.springframework.transaction.jta.JtaTransactionManager;
import org.springframework.transaction.jta.JtaTransactionObject;
import org.springframework.transaction.support.DefaultTransactionStatus;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Passes the isolation level and the read-only flag of a transaction on to its connections, which JTA cannot do. It
 * also fits methods into the transaction of a calling service.
 */
class SpringTransactionManager extends JtaTransactionManager {
    private static final long serialVersionUID = 1L;

    /** Spring makes one for each call of a {@code @Transactional} method. */
    private static final class MethodCall extends JtaTransactionObject {
        private final EntityManagersInListeners entityManagers = new EntityManagersInListeners();
        private final ListenerSessions listenerSessions = new ListenerSessions();
        private Transaction begun;
        /** Null in an inner method, and where listeners and errors are as under other JTA managers. */
        private JpaScope jpa;
        private JtaOpenInView openInView;
        private JtaTenants tenants;
        /** These two are set by {@link #enterAgain}. */
        private TransactionStatus outermost;
        private SuspendedResourcesHolder around;

        MethodCall(UserTransaction transaction) {
            super(transaction);
        }

        static MethodCall of(DefaultTransactionStatus status) {
            return (MethodCall) status.getTransaction();
        }

        void beforeListeners() {
            if (jpa != null) {
                entityManagers.beforeListeners(jpa,
                        JpaScope.haveListener(TransactionSynchronizationManager.getSynchronizations()));
            }
        }
    }

    private final transient VerdictTransactionManager manager;
    private final transient JpaFactories factories;
    private final transient DataAccess access;
    private final transient ListenerThreads threads;
    private final boolean isPlain;

    SpringTransactionManager(VerdictTransactionManager manager, boolean isPlain, JpaFactories factories,
            DataAccess access, ListenerThreads threads) {
        super(manager, manager);
        this.manager = manager;
        this.isPlain = isPlain;
        this.factories = factories;
        this.access = access;
        this.threads = threads;
    }

    boolean isPlain() {
        return isPlain;
    }

    @Override
    protected JtaTransactionObject doGetJtaTransaction(UserTransaction transaction) {
        if (Libraries.HAS_SPRING_JDBC) {
            BoundConnections.forgetLocalManagers();
        }
        return new MethodCall(transaction);
    }

    /** As for {@code JpaTransactionManager}, an ended one counts, so that NOT_SUPPORTED leaves its entity managers. */
    @Override
    protected boolean isExistingTransaction(Object transaction) {
        return super.isExistingTransaction(transaction) || isInEndedTransaction();
    }

    private boolean isInEndedTransaction() {
        return manager.getTransaction() == null
                && (EntityManagersInListeners.isListeningWithCallbacks() || JtaTenants.hasListenerChangedTenant());
    }

    @Override
    protected void applyIsolationLevel(JtaTransactionObject transaction, int level) {
        // Spring calls this before the transaction begins. doJtaBegin sets the level.
    }

    @Override
    protected void doJtaBegin(JtaTransactionObject transaction, TransactionDefinition definition)
            throws NotSupportedException, SystemException {
        if (isInEndedTransaction()) {
            throw new NestedTransactionNotSupportedException("a listener cannot use NESTED: use REQUIRES_NEW");
        }
        if (manager.getTransaction() == null) {
            BoundEntityManagers.releaseConnections();
        }
        try {
            super.doJtaBegin(transaction, definition);
        } catch (NotSupportedException error) {
            preventCommit(error);
            throw error;
        }
        int level = definition.getIsolationLevel();
        manager.configureConnections(
                level == TransactionDefinition.ISOLATION_DEFAULT ? Connection.TRANSACTION_NONE : level,
                definition.isReadOnly());
        MethodCall call = (MethodCall) transaction;
        call.begun = manager.getTransaction();
        call.entityManagers.begin(definition);
        call.listenerSessions.hide();
        if (Libraries.HAS_HIBERNATE) {
            manager.synchronizationRegistry().putResource(BoundEntityManagers.FLUSH,
                    (BooleanSupplier) BoundEntityManagers::flush);
        }
        if (!isPlain && Libraries.HAS_HIBERNATE) {
            call.tenants = JtaTenants.enterTransaction();
        }
    }

    private boolean isOutermostJoined(DefaultTransactionStatus status) {
        return status.isNewSynchronization() && IncomingCall.isJoined(manager);
    }

    /** The isolation level holds for the request. The read-only flag and the timeout end with the method. */
    @Override
    protected void prepareSynchronization(DefaultTransactionStatus status, TransactionDefinition definition) {
        boolean onlySupports = definition.getPropagationBehavior() == TransactionDefinition.PROPAGATION_SUPPORTS;
        if (IncomingCall.isJoined(manager) && onlySupports) {
            enterSupports(status, definition);
            return;
        }
        if (isInEndedTransaction() && !onlySupports
                || IncomingCall.isJoined(manager) && TransactionSynchronizationManager.isSynchronizationActive()
                && !TransactionSynchronizationManager.isActualTransactionActive()) {
            enterAgain(MethodCall.of(status), definition);
            return;
        }
        if (isOutermostJoined(status) && definition.getIsolationLevel() != TransactionDefinition.ISOLATION_DEFAULT) {
            try {
                manager.configureConnections(definition.getIsolationLevel(), false);
            } catch (IllegalStateException error) {
                manager.setRollbackOnly();
                throw new InvalidIsolationLevelException("the request works in its caller's transaction, and has "
                        + "taken a connection without this isolation level: set it on the request's first method");
            }
        }
        super.prepareSynchronization(status, definition);
        if (status.isNewSynchronization() && status.hasTransaction()) {
            prepareEntityManagers(status);
        } else if (status.isNewSynchronization()
                && definition.getPropagationBehavior() == TransactionDefinition.PROPAGATION_NOT_SUPPORTED) {
            EntityManagersInListeners.enterNotSupported(definition);
            JtaTenants.enterNotSupported();
        }
        if (isOutermostJoined(status)) {
            startJoinedMethod(IncomingCall.enterMethod(manager, definition.isReadOnly(), determineTimeout(definition)));
        }
        // Last, or JoinedMethodStart would take the method's entity manager for that of open-in-view.
        if (isPlain && status.isNewSynchronization() && (status.isNewTransaction() || isOutermostJoined(status))) {
            MethodCall.of(status).jpa.bindTenant(manager.synchronizationRegistry(), access.find());
        }
    }

    private void prepareEntityManagers(DefaultTransactionStatus status) {
        MethodCall call = MethodCall.of(status);
        Map<Object, Object> holders = BoundEntityManagers.holders();
        if (isPlain || IncomingCall.isJoined(manager)) {
            openScope(call);
        }
        if (call.tenants != null) {
            holders.putAll(call.tenants.hidden());
        }
        if (holders.isEmpty() || status.isRollbackOnly()) {
            return;
        }
        if (Libraries.HAS_HIBERNATE && status.isNewTransaction() && !isPlain
                && !call.entityManagers.isInListener()) {
            call.openInView = new JtaOpenInView(holders);
            TransactionSynchronizationManager.registerSynchronization(call.openInView);
        } else {
            holders.forEach(OpenInView::join);
        }
    }

    private void openScope(MethodCall call) {
        call.jpa = new JpaScope(factories.all());
        TransactionSynchronizationManager.registerSynchronization(call.jpa);
    }

    private void startJoinedMethod(Runnable leave) {
        TransactionSynchronizationManager.registerSynchronization(new JoinedMethodStart(leave));
        if (manager.synchronizationRegistry().getResource(MethodObserver.class)
                instanceof MethodObserver sessions) {
            sessions.startMethod();
        }
    }

    /** As without a caller, an outermost one flushes no entities, and its settings do not bind the methods in it. */
    private void enterSupports(DefaultTransactionStatus status, TransactionDefinition definition) {
        super.prepareSynchronization(status, definition);
        if (status.isNewSynchronization()) {
            TransactionSynchronizationManager.setActualTransactionActive(false);
            // SessionCoordinator stops the flushes of JPA. The flag would also send writes to a replica.
            if (Libraries.HAS_JPA && !access.find().knowsAllUsers()) {
                TransactionSynchronizationManager.setCurrentTransactionReadOnly(true);
            }
            openScope(MethodCall.of(status));
            startJoinedMethod(() -> { });
        }
    }

    /** For a method that Spring has taken for an inner one, within SUPPORTS or an ended transaction. */
    private void enterAgain(MethodCall call, TransactionDefinition definition) {
        call.around = suspend(null);
        try {
            call.outermost = getTransaction(definition);
        } catch (RuntimeException | Error error) {
            resume(null, call.around);
            throw error;
        }
    }

    private void leaveAgain(MethodCall call, Consumer<TransactionStatus> end) {
        if (call.outermost != null && !call.outermost.isCompleted()) {
            try {
                end.accept(call.outermost);
            } finally {
                resume(null, call.around);
            }
        }
    }

    @Override
    protected void prepareForCommit(DefaultTransactionStatus status) {
        if (isOutermostJoined(status)) {
            TransactionSynchronizationManager.registerSynchronization(
                    new JoinedMethodEnd(manager.synchronizationRegistry(), threads, MethodCall.of(status).jpa));
        } else if (status.isNewTransaction() && status.isNewSynchronization()) {
            if (!status.isReadOnly()) {
                SuspendedRequest.checkCommit();
            }
            if (isPlain) {
                TransactionSynchronizationManager.registerSynchronization(MethodCall.of(status).entityManagers);
            }
        } else if (status.hasTransaction()) {
            leaveAgain(MethodCall.of(status), this::commit);
        }
    }

    @Override
    protected void doSetRollbackOnly(DefaultTransactionStatus status) {
        leaveAgain(MethodCall.of(status), this::rollback);
        if (!hasNothingToUndo()) {
            super.doSetRollbackOnly(status);
        }
    }

    /** So a caller can go on after a look-up has thrown "not found". */
    private boolean hasNothingToUndo() {
        return TransactionSynchronizationManager.isActualTransactionActive() && IncomingCall.hasMethodOnlyRead(manager);
    }

    @Override
    protected void doCommit(DefaultTransactionStatus status) {
        MethodCall call = MethodCall.of(status);
        boolean isDoomed = status.isGlobalRollbackOnly();
        if (call.openInView != null && !isDoomed) {
            call.openInView.joinForCommit();
        }
        try {
            super.doCommit(status);
        } catch (UnexpectedRollbackException error) {
            CommitErrors.throwIfVictim(error);
            throw isDoomed || call.jpa == null ? error : CommitErrors.translate(error, call.jpa.factories());
        } finally {
            call.beforeListeners();
        }
    }

    @Override
    protected void doRollback(DefaultTransactionStatus status) {
        try {
            super.doRollback(status);
        } finally {
            MethodCall.of(status).beforeListeners();
        }
    }

    /**
     * Spring does not roll back if {@code beforeCommit} throws a TransactionException. The thread's next methods would
     * join that transaction, and never commit.
     */
    @Override
    protected void doCleanupAfterCompletion(Object transaction) {
        MethodCall call = (MethodCall) transaction;
        try {
            if (manager.getTransaction() == call.begun) {
                manager.rollback();
            }
        } finally {
            super.doCleanupAfterCompletion(transaction);
            call.listenerSessions.restore();
            call.entityManagers.afterListeners();
            if (call.jpa != null) {
                call.jpa.unbindTenant();
            }
            if (call.tenants != null) {
                call.tenants.leave();
            }
        }
    }

    /** In a called service, only a failed method gets here: {@link JoinedMethodEnd} leaves no synchronizations. */
    @Override
    protected void registerAfterCompletionWithExistingTransaction(
            Object transaction, List<TransactionSynchronization> synchronizations) {
        List<TransactionSynchronization> later = new ArrayList<>(synchronizations);
        if (IncomingCall.isJoined(manager)) {
            if (!hasNothingToUndo()) {
                manager.setRollbackOnly();
                manager.synchronizationRegistry().putResource(JoinedMethodEnd.HAS_FAILED, true);
            }
            later.removeIf(BoundEntityManagers::isForJpa);
            invokeAfterCompletion(synchronizations.stream().filter(BoundEntityManagers::isForJpa).toList(),
                    TransactionSynchronization.STATUS_ROLLED_BACK);
            JpaScope jpa = ((MethodCall) transaction).jpa;
            jpa.leaveTenant(manager.synchronizationRegistry());
            JoinedMethodEnd.defer(manager.synchronizationRegistry(), later, jpa, threads, true);
        } else {
            super.registerAfterCompletionWithExistingTransaction(transaction, later);
        }
    }

    /** Spring has unbound the entity managers that a method has used. A doomed request has no changes to lose. */
    @Override
    protected Object doSuspend(Object transaction) {
        if (manager.getTransaction() == null) {
            return null;
        }
        boolean isJoined = IncomingCall.isJoined(manager);
        boolean mayCommit = !manager.synchronizationRegistry().getRollbackOnly();
        Transaction suspended = (Transaction) super.doSuspend(transaction);
        Map<Object, Object> holders = isJoined ? BoundEntityManagers.holders() : JtaOpenInView.holdersInUse();
        SuspendedRequest request = new SuspendedRequest(suspended, holders);
        holders.keySet().forEach(TransactionSynchronizationManager::unbindResource);
        if (isJoined && mayCommit && !holders.isEmpty()) {
            TransactionSynchronizationManager.bindResource(SuspendedRequest.class, request);
        }
        return request;
    }

    @Override
    protected void doResume(Object transaction, Object resources) {
        SuspendedRequest request = (SuspendedRequest) resources;
        if (!request.holders().isEmpty()) {
            TransactionSynchronizationManager.unbindResourceIfPossible(SuspendedRequest.class);
        }
        request.holders().forEach(TransactionSynchronizationManager::bindResource);
        super.doResume(transaction, request.transaction());
    }

    /** Callers of a nested block catch its errors, and would commit without work that was never tried. */
    private void preventCommit(NotSupportedException cause) {
        manager.synchronizationRegistry().registerInterposedSynchronization(new Synchronization() {
            @Override
            public void beforeCompletion() {
                throw new NestedTransactionNotSupportedException(
                        "a block with the propagation NESTED did not run: JTA has no nested transactions", cause);
            }

            @Override
            public void afterCompletion(int status) {
            }
        });
    }
}
