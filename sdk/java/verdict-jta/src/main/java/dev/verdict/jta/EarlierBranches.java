package dev.verdict.jta;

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
record EarlierBranches(Cluster cluster, String resource, Connection connection, XAResource driver) {
    private static final Logger LOG = System.getLogger(EarlierBranches.class.getName());

    void await() {
        long startedAt = System.nanoTime();
        try {
            Set<String> left = list();
            if (!left.isEmpty()) {
                LOG.log(Logger.Level.INFO, "waiting for the prepared branches of " + resource + ": " + left.size());
            }
            for (Backoff backoff = new Backoff(); !left.isEmpty(); left.retainAll(list())) {
                if (System.nanoTime() - startedAt > cluster.startLimit().toNanos()
                        || Thread.currentThread().isInterrupted()) {
                    warn(left.iterator().next() + " is still prepared after the start timeout");
                    return;
                }
                backoff.pause();
            }
        } catch (SQLException | XAException error) {
            warn("could not list them, which in MySQL needs XA_RECOVER_ADMIN: " + XaErrors.describe(error));
        }
    }

    private void warn(String reason) {
        LOG.log(Logger.Level.WARNING,
                "caches in this process may miss the changes of earlier branches of " + resource + ": " + reason);
    }

    private Set<String> list() throws SQLException, XAException {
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
