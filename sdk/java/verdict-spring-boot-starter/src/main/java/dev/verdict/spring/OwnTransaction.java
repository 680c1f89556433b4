package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.Proxies;
import jakarta.transaction.Synchronization;
import java.lang.reflect.Field;
import java.lang.reflect.Method;
import org.hibernate.FlushMode;
import org.hibernate.Transaction;
import org.hibernate.engine.spi.SessionImplementor;
import org.hibernate.engine.spi.SharedSessionContractImplementor;
import org.hibernate.internal.SessionImpl;
import org.springframework.aop.support.AopUtils;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ReflectionUtils;

/**
 * The result of a session's {@code getTransaction()}. Within a JTA transaction, Hibernate would ignore its begin and
 * commit. In a called service it counts as an outermost method. Within a method it is refused.
 */
final class OwnTransaction implements Synchronization {
    private static final String REFUSAL = "a session or entity manager cannot have a transaction of its own within "
            + "another: use REQUIRES_NEW, or joinTransaction()";
    private static final Field FIELD = ReflectionUtils.findField(SessionImpl.class, "currentHibernateTransaction");

    static {
        ReflectionUtils.makeAccessible(FIELD);
    }

    private final SharedSessionContractImplementor session;
    private final VerdictTransactionManager manager;
    private final Transaction target;
    private boolean isInCall;

    private OwnTransaction(
            SharedSessionContractImplementor session, VerdictTransactionManager manager, Transaction target) {
        this.session = session;
        this.manager = manager;
        this.target = target;
    }

    /** False if the session has none yet. It pulses its coordinator between making one and returning it. */
    static boolean watch(SharedSessionContractImplementor session, VerdictTransactionManager manager) {
        Transaction target = (Transaction) ReflectionUtils.getField(FIELD, session);
        if (target != null) {
            ReflectionUtils.setField(FIELD, session,
                    Proxies.of(FIELD.getType(), new OwnTransaction(session, manager, target)::intercept));
        }
        return target != null;
    }

    private Object intercept(Method method, Object[] arguments) throws Throwable {
        if (manager.getTransaction() != null && !((SessionCoordinator) session.getTransactionCoordinator()).isLocal()) {
            switch (method.getName()) {
                // Hibernate 7 would skip begin().
                case "isActive" -> {
                    if (!isInCall && isCalledByBeginTransaction()) {
                        return false;
                    }
                }
                case "begin" -> beginWithinAnother();
                // An application may skip begin() if isActive().
                case "commit" -> commitWithinAnother();
                default -> { }
            }
        }
        return AopUtils.invokeJoinpointUsingReflection(target, method, arguments);
    }

    private static boolean isCalledByBeginTransaction() {
        return StackWalker.getInstance().walk(frames -> frames.limit(6).anyMatch(
                each -> each.getMethodName().equals("beginTransaction")
                        && each.getClassName().startsWith("org.hibernate.")));
    }

    private boolean isOutermostInCall() {
        return IncomingCall.isJoined(manager) && !TransactionSynchronizationManager.isActualTransactionActive();
    }

    private void beginWithinAnother() {
        if (!isOutermostInCall()) {
            throw new IllegalTransactionStateException(REFUSAL);
        }
        isInCall = true;
        setFlushMode(FlushMode.AUTO);
        manager.synchronizationRegistry().registerInterposedSynchronization(this);
    }

    /** Without a caller, its work would be rolled back. */
    @Override
    public void beforeCompletion() {
        if (isInCall) {
            throw new IllegalTransactionStateException("a session or entity manager has begun a transaction, and has "
                    + "not committed it: in a caller's transaction, its work cannot be rolled back alone");
        }
    }

    @Override
    public void afterCompletion(int status) {
        isInCall = false;
    }

    private void commitWithinAnother() {
        if (!isOutermostInCall()) {
            manager.setRollbackOnly();
            throw new IllegalTransactionStateException(REFUSAL);
        }
        if (session instanceof SessionImplementor stateful) {
            stateful.flush();
            CompletionProcesses.runRepeatable(stateful);
        }
        // A stateless session drops its last batch when it is closed.
        session.getJdbcCoordinator().executeBatch();
        if (isInCall) {
            setFlushMode(FlushMode.MANUAL);
        }
        isInCall = false;
    }

    private void setFlushMode(FlushMode mode) {
        if (session instanceof SessionImplementor stateful) {
            stateful.setHibernateFlushMode(mode);
        }
    }
}
