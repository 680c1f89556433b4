package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.VerdictTransactionManager;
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
final class OwnTransaction {
    private static final String REFUSAL = "a session or entity manager cannot have a transaction of its own within "
            + "another: use REQUIRES_NEW, or joinTransaction()";
    private static final Field FIELD = ReflectionUtils.findField(SessionImpl.class, "currentHibernateTransaction");

    static {
        ReflectionUtils.makeAccessible(FIELD);
    }

    private final SharedSessionContractImplementor session;
    private final VerdictTransactionManager manager;
    private final Transaction target;
    /** The JTA transaction that Hibernate has begun for it. */
    private Object begun;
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
        if (method.getName().equals("begin")) {
            begin();
            return null;
        }
        // Hibernate 7's beginTransaction() skips begin() within a JTA transaction, and so may an application.
        if (method.getName().equals("commit") && isWithinAnother()) {
            commitWithinAnother();
        }
        return AopUtils.invokeJoinpointUsingReflection(target, method, arguments);
    }

    private boolean isWithinAnother() {
        return manager.getTransaction() != null && manager.getTransaction() != begun;
    }

    private boolean isOutermostInCall() {
        return IncomingCall.isJoined(manager) && !TransactionSynchronizationManager.isActualTransactionActive();
    }

    private void begin() {
        if (!isWithinAnother()) {
            // A stateless session may hold the connection of an earlier read, which would be no part of it.
            Sessions.release(session.getJdbcCoordinator().getLogicalConnection());
            target.begin();
            begun = manager.getTransaction();
        } else if (isOutermostInCall()) {
            isInCall = true;
            setFlushMode(FlushMode.AUTO);
            target.begin();
        } else {
            throw new IllegalTransactionStateException(REFUSAL);
        }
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
