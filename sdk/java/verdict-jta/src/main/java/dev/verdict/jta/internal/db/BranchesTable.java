package dev.verdict.jta.internal.db;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.concurrent.atomic.AtomicBoolean;
import javax.sql.XAConnection;
import javax.sql.XADataSource;

/** The table verdict_branches of MariaDB and MySQL. Only a branch that is prepared needs it. */
public final class BranchesTable {
    private static final Logger LOG = System.getLogger(BranchesTable.class.getName());

    @FunctionalInterface
    private interface Condition {
        boolean holds(DatabaseChecks checks) throws SQLException;
    }

    private final String resource;
    private final XADataSource source;
    private final boolean mayVanish;
    private final AtomicBoolean hasWarned = new AtomicBoolean();
    private volatile boolean isCreated;
    private volatile boolean mayUpdate;

    /** {@code mayVanish}: tests drop all tables, and without a cluster no agent creates this one again. */
    public BranchesTable(String resource, XADataSource source, boolean mayVanish) {
        this.mayVanish = mayVanish;
        this.resource = resource;
        this.source = source;
    }

    /**
     * Returns whether the table is ready. An empty database stays empty, because tools such as Flyway refuse a schema
     * that has tables but no history. During an outage it is not known yet whether this is the right database.
     */
    public boolean createAtStart(boolean isOutage) throws SQLException {
        createIf(checks -> isOutage ? checks.hasTable() : !checks.isEmpty());
        return isCreated;
    }

    public boolean isCreated() {
        return isCreated;
    }

    /** Whether a called service may take its session out of a row. Call it once the table is created. */
    public boolean mayUpdate() {
        if (!mayUpdate && !hasWarned.getAndSet(true)) {
            LOG.log(Level.WARNING, resource + ": writing calls keep their connections until the outcome. To free "
                    + "them, grant UPDATE (connection_id) on verdict_branches to the application's user, and restart");
        }
        return mayUpdate;
    }

    public void createIfMissing() throws SQLException {
        if (!isCreated || mayVanish) {
            createIf(checks -> true);
        }
    }

    /** With a connection of its own, because a branch cannot run DDL. */
    private void createIf(Condition condition) throws SQLException {
        XAConnection own = source.getXAConnection();
        try (Connection connection = own.getConnection(); Statement statement = connection.createStatement()) {
            DatabaseChecks checks = new DatabaseChecks(resource, statement);
            if (condition.holds(checks)) {
                checks.createTable();
                mayUpdate = checks.mayUpdateTable();
                isCreated = true;
            }
        } finally {
            own.close();
        }
    }
}
