package dev.verdict.jta.internal.jms;

import dev.verdict.jta.internal.OtherManagers;
import jakarta.jms.Connection;
import jakarta.jms.JMSException;
import jakarta.jms.JMSRuntimeException;
import jakarta.jms.Session;
import jakarta.jms.TemporaryQueue;
import jakarta.jms.TemporaryTopic;
import jakarta.transaction.Status;
import jakarta.transaction.SystemException;
import jakarta.transaction.TransactionManager;
import java.util.Optional;
import org.messaginghub.pooled.jms.JmsPoolSession;
import org.messaginghub.pooled.jms.JmsPoolSessionEventListener;
import org.messaginghub.pooled.jms.pool.PooledSessionKey;
import org.messaginghub.pooled.jms.pool.PooledXAConnection;

/**
 * The sessions of one connection: XA sessions for JTA transactions, and ordinary ones for all other work.
 *
 * <p>The superclass makes only XA sessions, which outside of a transaction acknowledge and send at once. It keeps
 * sessions apart by their mode, so an ordinary session is pooled under a negative one: the complement of its own.
 */
final class SessionPool extends PooledXAConnection {
    /** Undoes what a session has left open, as closing it would. If that fails, the pool drops the session. */
    private record Reset(int mode) implements JmsPoolSessionEventListener {
        @Override
        public void onSessionClosed(JmsPoolSession session) {
            try {
                if (mode == Session.SESSION_TRANSACTED) {
                    session.rollback();
                } else if (mode != Session.AUTO_ACKNOWLEDGE && mode != Session.DUPS_OK_ACKNOWLEDGE) {
                    session.recover();
                }
            } catch (JMSException error) {
                throw new JMSRuntimeException(error.getMessage(), error.getErrorCode(), error);
            }
        }

        @Override
        public void onTemporaryQueueCreate(TemporaryQueue queue) {
        }

        @Override
        public void onTemporaryTopicCreate(TemporaryTopic topic) {
        }
    }

    private final TransactionManager manager;

    SessionPool(Connection connection, TransactionManager manager) {
        super(connection, manager);
        this.manager = manager;
    }

    @Override
    public Session createSession(boolean isTransacted, int acknowledgeMode) throws JMSException {
        if (isInTransaction()) {
            return super.createSession(isTransacted, acknowledgeMode);
        }
        Optional<String> refusal = OtherManagers.findRefusal();
        if (refusal.isPresent()) {
            throw new JMSException(refusal.get());
        }
        int mode = modeOf(isTransacted, acknowledgeMode);
        JmsPoolSession session = (JmsPoolSession) super.createSession(false, ~mode);
        session.addSessionEventListener(new Reset(mode));
        return session;
    }

    /** Code for application servers passes {@code (false, 0)}, and means neither a transaction nor a mode. */
    private static int modeOf(boolean isTransacted, int acknowledgeMode) {
        if (isTransacted) {
            return Session.SESSION_TRANSACTED;
        }
        return acknowledgeMode > Session.SESSION_TRANSACTED ? acknowledgeMode : Session.AUTO_ACKNOWLEDGE;
    }

    @Override
    protected Session makeSession(PooledSessionKey key) throws JMSException {
        if (key.getAckMode() >= 0) {
            return super.makeSession(key);
        }
        int mode = ~key.getAckMode();
        return getConnection().createSession(mode == Session.SESSION_TRANSACTED, mode);
    }

    private boolean isInTransaction() throws JMSException {
        try {
            return manager.getStatus() != Status.STATUS_NO_TRANSACTION;
        } catch (SystemException error) {
            throw new JMSException("could not read the status of the transaction", null, error);
        }
    }
}
