package dev.verdict.jta;

import dev.verdict.jta.internal.Backoff;
import dev.verdict.jta.internal.xa.BranchXid;
import dev.verdict.jta.internal.xa.XaErrors;
import java.lang.System.Logger;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.HashSet;
import java.util.Set;
import java.util.stream.Stream;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;

/** Waits for the branches that are prepared when a pool is built. A killed instance may have left them. */
final class EarlierBranches {
    private static final Logger LOG = System.getLogger(EarlierBranches.class.getName());

    private final Cluster cluster;
    private final boolean isEnabled;
    private volatile boolean isRequired;
    /** Why a wait has failed, or null. */
    private volatile String failure;

    EarlierBranches(Cluster cluster, boolean isEnabled) {
        this.cluster = cluster;
        this.isEnabled = isEnabled;
    }

    void await(String resource, Connection connection, XAResource driver) {
        long startedAt = System.nanoTime();
        try {
            Set<String> left = isEnabled ? list(resource, connection, driver) : Set.of();
            if (!left.isEmpty()) {
                LOG.log(Logger.Level.INFO, "waiting for the prepared branches of " + resource + ": " + left.size());
            }
            for (Backoff backoff = new Backoff(); !left.isEmpty(); left.retainAll(list(resource, connection, driver))) {
                if (System.nanoTime() - startedAt > cluster.startLimit().toNanos()
                        || Thread.currentThread().isInterrupted()) {
                    failure = resource + ": " + left.iterator().next() + " is still prepared after the start timeout";
                    break;
                }
                backoff.pause();
            }
        } catch (SQLException | XAException error) {
            failure = resource + ": could not list them, which in MySQL needs XA_RECOVER_ADMIN: "
                    + XaErrors.describe(error);
        }
        if (isRequired) {
            require();
        }
    }

    void require() {
        isRequired = true;
        if (failure != null) {
            throw new IllegalStateException("caches could keep rows that earlier branches change, in " + failure);
        }
    }

    private Set<String> list(String resource, Connection connection, XAResource driver)
            throws SQLException, XAException {
        Set<String> names = new HashSet<>();
        if (!connection.getMetaData().getDatabaseProductName().equals("PostgreSQL")) {
            Stream.ofNullable(driver.recover(XAResource.TMSTARTRSCAN | XAResource.TMENDRSCAN)).flatMap(Stream::of)
                    .flatMap(xid -> BranchXid.parse(xid, cluster.id, resource).stream())
                    .forEach(branch -> names.add(branch.toString()));
            return names;
        }
        try (PreparedStatement statement = connection.prepareStatement(
                "SELECT gid FROM pg_prepared_xacts WHERE database = current_database() AND gid LIKE ?")) {
            statement.setString(1, "verdict:" + cluster.id + ":%");
            for (ResultSet rows = statement.executeQuery(); rows.next();) {
                names.add(rows.getString(1));
            }
        }
        return names;
    }
}
