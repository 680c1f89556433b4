package dev.verdict.jta.internal.db;

import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;

/**
 * A procedure's handler can drop the error of its ROLLBACK in a branch, but MariaDB and MySQL count the attempt. The
 * counter is slow to read, so only a branch that may run one checks it.
 */
public final class ProcedureWatch {
    private final Connection connection;
    /** The session's count. A new session has none. */
    private long known;
    private boolean mayHaveGrown;
    private boolean isWatching;

    public ProcedureWatch(Connection connection) {
        this.connection = connection;
    }

    /** Right before a call, a query would reset the ROW_COUNT() that the procedure reads. */
    public synchronized void beginBranch() throws SQLException {
        if (mayHaveGrown) {
            known = count();
            mayHaveGrown = isWatching;
        }
    }

    public synchronized void expectRollback(boolean isInBranch) {
        isWatching |= isInBranch;
        mayHaveGrown = true;
    }

    public synchronized void check() throws SQLException {
        if (!isWatching) {
            return;
        }
        long before = known;
        known = count();
        mayHaveGrown = false;
        if (known > before) {
            throw new SQLException(
                    "a procedure has run ROLLBACK, which the database refuses in a branch: raise an error instead");
        }
    }

    public synchronized void endBranch() {
        isWatching = false;
    }

    private long count() throws SQLException {
        try (Statement statement = connection.createStatement();
                ResultSet row = statement.executeQuery("SHOW SESSION STATUS LIKE 'Com_rollback'")) {
            return row.next() ? row.getLong("Value") : 0;
        }
    }
}
