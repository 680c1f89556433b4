package dev.verdict.jta.internal.jms;

import dev.verdict.jta.internal.Proxies;
import jakarta.jms.Connection;
import jakarta.jms.JMSException;
import jakarta.jms.QueueConnection;
import jakarta.jms.QueueSession;
import jakarta.jms.Session;
import jakarta.jms.TopicConnection;
import jakarta.jms.TopicSession;
import jakarta.jms.TransactionInProgressException;
import jakarta.jms.XASession;
import org.messaginghub.pooled.jms.JmsPoolSession;
import org.messaginghub.pooled.jms.JmsPoolXAConnectionFactory;
import org.messaginghub.pooled.jms.pool.PooledXAConnection;

/** A session that is created during a JTA transaction belongs to it, whatever its mode. Others are ordinary ones. */
public final class JmsPool extends JmsPoolXAConnectionFactory {
    private static final long serialVersionUID = 1L;

    @Override
    protected PooledXAConnection createPooledConnection(Connection connection) {
        return new SessionPool(connection, getTransactionManager());
    }

    @Override
    public Connection createConnection(String user, String password) throws JMSException {
        Connection connection = super.createConnection(user, password);
        // A stopped pool returns none.
        return connection == null ? null : Proxies.wrap(connection, (method, arguments, call) -> {
            Object result = call.proceed();
            return result instanceof JmsPoolSession session && session.isIgnoreClose() ? enlisted(session) : result;
        }, Connection.class, QueueConnection.class, TopicConnection.class);
    }

    /**
     * The pool closes the session when its transaction ends. Spring then commits the session of a transacted
     * {@code JmsTemplate}, and only this exception tells it that there is nothing to do.
     */
    private static Session enlisted(JmsPoolSession session) {
        return Proxies.wrap(session, (method, arguments, call) -> {
            if (method.getName().equals("commit") && !session.isIgnoreClose()) {
                throw new TransactionInProgressException("the transaction manager has ended this session's work");
            }
            return call.proceed();
        }, Session.class, XASession.class, QueueSession.class, TopicSession.class);
    }
}
