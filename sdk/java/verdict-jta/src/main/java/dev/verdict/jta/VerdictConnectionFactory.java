package dev.verdict.jta;

import dev.verdict.jta.internal.Proxies;
import dev.verdict.jta.internal.jms.JmsPool;
import dev.verdict.jta.internal.jms.OrdinarySessions;
import dev.verdict.jta.internal.xa.BranchXid;
import jakarta.jms.ConnectionFactory;
import jakarta.jms.JMSException;
import jakarta.jms.QueueSession;
import jakarta.jms.TopicSession;
import jakarta.jms.TransactionInProgressException;
import jakarta.jms.XAConnection;
import jakarta.jms.XAConnectionFactory;
import jakarta.jms.XASession;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.util.Objects;
import java.util.concurrent.atomic.AtomicReference;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;

/**
 * Builds a pool of JMS connections. A session that is created during a transaction takes part in it, whatever its
 * mode. Any other is an ordinary session. Needs {@code org.messaginghub:pooled-jms}. The transaction manager closes the
 * pool, after the last commit.
 */
public final class VerdictConnectionFactory {
    private static final Logger LOG = System.getLogger(VerdictConnectionFactory.class.getName());

    private final VerdictTransactionManager manager;
    private final String resource;
    private final XAConnectionFactory provider;
    private int maxConnections = 1;
    private int maxSessions = 500;
    private String identity = "";

    private VerdictConnectionFactory(VerdictTransactionManager manager, String resource, XAConnectionFactory provider) {
        this.manager = Objects.requireNonNull(manager);
        this.resource = BranchXid.checkResource(resource);
        this.provider = Objects.requireNonNull(provider);
    }

    /**
     * {@code resource} is the name of the broker in the cluster, of the kind {@code xa}. One name must mean one
     * journal. Recovery logs in as the provider's default user.
     */
    public static VerdictConnectionFactory builder(
            VerdictTransactionManager manager, String resource, XAConnectionFactory provider) {
        return new VerdictConnectionFactory(manager, resource, provider);
    }

    /** The default is 1. */
    public VerdictConnectionFactory maxConnections(int connections) {
        maxConnections = connections;
        return this;
    }

    /** For each connection. The default is 500. */
    public VerdictConnectionFactory maxSessions(int sessions) {
        maxSessions = sessions;
        return this;
    }

    /** See {@link VerdictTransactionManager#register}. Artemis needs none. */
    public VerdictConnectionFactory identity(String server) {
        identity = Objects.requireNonNull(server);
        return this;
    }

    /** @throws IllegalStateException if the cluster refuses the name */
    public ConnectionFactory build() {
        XaRecovery recovery = manager.startRecovery(resource, identity, this::openForRecovery);
        JmsPool pool = new JmsPool();
        pool.setTransactionManager(manager);
        pool.setMaxConnections(maxConnections);
        pool.setMaxSessionsPerConnection(maxSessions);
        pool.setConnectionFactory(Proxies.wrap(provider, (method, arguments, call) -> {
            Object result = call.proceed();
            return result instanceof XAConnection connection ? wrap(connection, recovery) : result;
        }, XAConnectionFactory.class, ConnectionFactory.class));
        manager.closeLast(pool::stop);
        return pool;
    }

    private RecoveryConnection openForRecovery() throws JMSException {
        XAConnection connection = provider.createXAConnection();
        try {
            return new RecoveryConnection(connection.createXASession().getXAResource(), connection);
        } catch (JMSException | RuntimeException error) {
            connection.close();
            throw error;
        }
    }

    private XAConnection wrap(XAConnection connection, XaRecovery recovery) {
        return Proxies.wrap(connection, (method, arguments, call) -> {
            if (method.getName().equals("createSession") && method.getParameterCount() == 2) {
                return OrdinarySessions.create(connection, (boolean) arguments[0], (int) arguments[1], call);
            }
            Object result = call.proceed();
            return method.getName().equals("createXASession") ? wrap((XASession) result, recovery) : result;
        }, XAConnection.class);
    }

    private XASession wrap(XASession session, XaRecovery recovery) {
        AtomicReference<JtaTransaction> enlistedIn = new AtomicReference<>();
        XAResource named = new NamedResource(recovery.name(), session.getXAResource(), recovery) {
            @Override
            public void start(Xid xid, int flags) throws XAException {
                super.start(xid, flags);
                enlistedIn.set(manager.current());
            }

            @Override
            void release() {
                enlistedIn.set(null);
            }

            /** JMS lets any thread close a session. The pool drops it when it fails to reset it. */
            @Override
            boolean disconnect() {
                try {
                    session.close();
                    return true;
                } catch (JMSException | RuntimeException error) {
                    LOG.log(Level.WARNING, "could not close a session of " + name + ": " + error);
                    return false;
                }
            }
        };
        return Proxies.wrap(session, (method, arguments, call) -> {
            String name = method.getName();
            JtaTransaction transaction = enlistedIn.get();
            if (transaction != null && (name.equals("commit") || name.equals("rollback"))) {
                JMSException error = new TransactionInProgressException(resource + ": the application must not end "
                        + "the transaction with Session." + name + "(): leave that to the transaction manager");
                // The application may ignore the error, and work that it has given up would then commit.
                if (name.equals("rollback")) {
                    transaction.doom(error.getMessage(), error);
                }
                throw error;
            }
            return name.equals("getXAResource") ? named : call.proceed();
        }, XASession.class, QueueSession.class, TopicSession.class);
    }
}
