package dev.verdict.jta;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import javax.sql.XAConnection;
import javax.sql.XADataSource;

/** The table verdict_branches of MariaDB and MySQL. Only a branch that is prepared needs it. */
final class BranchesTable {
    private final String resource;
    private final XADataSource source;
    private volatile boolean isCreated;

    BranchesTable(String resource, XADataSource source) {
        this.resource = resource;
        this.source = source;
    }

    void create(DatabaseChecks checks) throws SQLException {
        checks.createTable();
        isCreated = true;
    }

    /** With a connection of its own, because a branch cannot run DDL. */
    void createIfMissing() throws SQLException {
        if (isCreated) {
            return;
        }
        XAConnection own = source.getXAConnection();
        try (Connection connection = own.getConnection(); Statement statement = connection.createStatement()) {
            create(new DatabaseChecks(resource, statement));
        } finally {
            own.close();
        }
    }
}
