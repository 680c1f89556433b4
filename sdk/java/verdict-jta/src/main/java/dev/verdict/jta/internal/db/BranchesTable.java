package dev.verdict.jta.internal.db;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import javax.sql.XAConnection;
import javax.sql.XADataSource;

/** The table verdict_branches of MariaDB and MySQL. Only a branch that is prepared needs it. */
public final class BranchesTable {
    @FunctionalInterface
    private interface Condition {
        boolean holds(DatabaseChecks checks) throws SQLException;
    }

    private final String resource;
    private final XADataSource source;
    private volatile boolean isCreated;

    public BranchesTable(String resource, XADataSource source) {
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

    public void createIfMissing() throws SQLException {
        if (!isCreated) {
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
                isCreated = true;
            }
        } finally {
            own.close();
        }
    }
}
