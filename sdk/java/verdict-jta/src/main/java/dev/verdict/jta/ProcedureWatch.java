package dev.verdict.jta;

import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;

/** A procedure's handler can drop the error of its ROLLBACK in a branch, but MariaDB and MySQL count the attempt. */
final class ProcedureWatch {
    private static final String ROLLBACKS = "SHOW SESSION STATUS LIKE 'Com_rollback'";
    private static final String SUSPECTS = "SELECT count(*) AS Value FROM information_schema.routines WHERE "
            + "routine_type = 'PROCEDURE' AND routine_schema NOT IN ('sys', 'mysql') "
            + "AND (routine_definition IS NULL OR upper(routine_definition) LIKE '%ROLLBACK%')";

    private final Connection connection;
    private final boolean hasCounted;
    private final long before;

    ProcedureWatch(Connection connection, boolean counts) throws SQLException {
        this.connection = connection;
        hasCounted = counts;
        before = counts ? count(ROLLBACKS) : 0;
    }

    void check() throws SQLException {
        if (count(ROLLBACKS) <= before) {
            return;
        }
        if (hasCounted) {
            throw new SQLException(
                    "a procedure has run ROLLBACK, which the database refuses in a branch: raise an error instead");
        }
        if (count(SUSPECTS) > 0) {
            throw new SQLException("cannot tell whether a procedure has run ROLLBACK: read ROW_COUNT() or FOUND_ROWS() "
                    + "in a statement before the call");
        }
    }

    private long count(String query) throws SQLException {
        try (Statement statement = connection.createStatement(); ResultSet row = statement.executeQuery(query)) {
            return row.next() ? row.getLong("Value") : 0;
        }
    }
}
