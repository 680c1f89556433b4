package dev.verdict.jta;

import dev.verdict.jta.internal.xa.BranchXid;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Arrays;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;
import java.util.function.Predicate;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;

/** The XA calls of recovery, on one connection that is opened when it is needed and replaced after an error. */
final class RecoverySession implements AutoCloseable {
    private static final Logger LOG = System.getLogger(RecoverySession.class.getName());
    private static final Duration MAX_AGE = Duration.ofSeconds(30);

    @FunctionalInterface
    interface Work<T> {
        T run(XAResource resource) throws Exception;
    }

    private final String name;
    private final RecoveryConnection.Factory factory;
    private RecoveryConnection connection;
    private long openedAt;
    private boolean isClosed;

    RecoverySession(String name, RecoveryConnection.Factory factory) {
        this.name = name;
        this.factory = factory;
    }

    synchronized <T> T call(Work<T> work) throws Exception {
        if (isClosed) {
            throw new IllegalStateException("the transaction manager is closed");
        }
        if (connection == null || System.nanoTime() - openedAt > MAX_AGE.toNanos()) {
            reconnect();
        }
        try {
            return work.run(connection.resource());
        } catch (XAException | RuntimeException error) {
            disconnect();
            throw error;
        }
    }

    /**
     * Call it within {@link #call}. After a restart of Derby, an old connection reports no error, and knows no branch.
     */
    XAResource reconnect() throws Exception {
        disconnect();
        connection = factory.open();
        openedAt = System.nanoTime();
        return connection.resource();
    }

    /** All prepared branches of this cluster and resource. A scan that fails in part fails as a whole. */
    Set<BranchXid> scan(XAResource resource, String cluster) throws XAException {
        Set<BranchXid> own = new LinkedHashSet<>();
        Set<List<Object>> seen = new HashSet<>();
        Predicate<Xid[]> addsAny = batch -> {
            int before = seen.size();
            for (Xid xid : batch == null ? new Xid[0] : batch) {
                seen.add(List.of(xid.getFormatId(), Arrays.toString(xid.getGlobalTransactionId()),
                        Arrays.toString(xid.getBranchQualifier())));
                BranchXid.parse(xid, cluster, name).ifPresent(own::add);
            }
            return seen.size() > before;
        };
        // Some drivers return the whole list with each call.
        boolean hasMore = addsAny.test(resource.recover(XAResource.TMSTARTRSCAN));
        while (hasMore) {
            hasMore = addsAny.test(resource.recover(XAResource.TMNOFLAGS));
        }
        addsAny.test(resource.recover(XAResource.TMENDRSCAN));
        return own;
    }

    private void disconnect() {
        try {
            if (connection != null) {
                connection.owner().close();
            }
        } catch (Exception error) {
            LOG.log(Level.WARNING, "could not close the recovery connection of " + name + ": " + error);
        }
        connection = null;
    }

    @Override
    public synchronized void close() {
        isClosed = true;
        disconnect();
    }
}
