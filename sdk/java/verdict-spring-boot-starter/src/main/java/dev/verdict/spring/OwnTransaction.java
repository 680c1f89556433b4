package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.VerdictTransactionManager;
import java.lang.reflect.Field;
import java.lang.reflect.Method;
import org.hibernate.FlushMode;
import org.hibernate.Transaction;
import org.hibernate.engine.spi.SessionImplementor;
import org.springframework.aop.support.AopUtils;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ReflectionUtils;

/**
 * The result of {@code EntityManager.getTransaction()}. Within a JTA transaction, Hibernate would ignore its begin and
 * commit. In a called service it counts as an outermost method. Within a method it is refused.
 */
final class OwnTransaction {
    private final SessionImplementor session;
    private final VerdictTransactionManager manager;
    private final Transaction target;
    private boolean isInCall;

    private OwnTransaction(SessionImplementor session, VerdictTransactionManager manager) {
        this.session = session;
        this.manager = manager;
        target = session.accessTransaction();
    }

    static void watch(SessionImplementor session, VerdictTransactionManager manager) {
        Field field = ReflectionUtils.findField(session.getClass(), "currentHibernateTransaction");
        ReflectionUtils.makeAccessible(field);
        ReflectionUtils.setField(field, session,
                Proxies.of(field.getType(), new OwnTransaction(session, manager)::intercept));
    }

    private Object intercept(Method method, Object[] arguments) throws Throwable {
        if (method.getName().equals("begin") && manager.getTransaction() != null) {
            if (!IncomingCall.isJoined(manager) || TransactionSynchronizationManager.isActualTransactionActive()) {
                throw new IllegalTransactionStateException("an entity manager cannot have a transaction of its own "
                        + "within another: use REQUIRES_NEW, or joinTransaction()");
            }
            isInCall = true;
            session.setHibernateFlushMode(FlushMode.AUTO);
        }
        // An application may skip begin() if isActive().
        if (method.getName().equals("commit") && IncomingCall.isJoined(manager)) {
            session.flush();
            CompletionProcesses.runRepeatable(session);
            if (isInCall) {
                session.setHibernateFlushMode(FlushMode.MANUAL);
            }
            isInCall = false;
        }
        return AopUtils.invokeJoinpointUsingReflection(target, method, arguments);
    }
}
