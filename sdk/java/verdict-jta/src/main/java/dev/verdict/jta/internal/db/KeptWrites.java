package dev.verdict.jta.internal.db;

import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;

/** Notices a rollback that a table without transactions has ignored. The server reports that only with a warning. */
public final class KeptWrites {
    public static final String REASON = "the rollback did not undo its changes to a table without transactions, such "
            + "as MyISAM or Aria (convert the tables that `verdict resource check` lists to InnoDB)";
    private static final int INCOMPLETE_ROLLBACK = 1196;
    /** A temporary table causes the same warning. This has a row if no other can be the cause. It fails in MySQL. */
    private static final String ONLY_TEMPORARY = """
            SELECT 1 FROM information_schema.SESSION_STATUS WHERE VARIABLE_NAME = 'COM_CREATE_TEMPORARY_TABLE'
            AND VARIABLE_VALUE > 0 AND NOT EXISTS (SELECT 1 FROM information_schema.TABLES
            JOIN information_schema.ENGINES USING (ENGINE) WHERE TRANSACTIONS = 'NO' AND TABLE_TYPE <> 'TEMPORARY'
            AND TABLE_SCHEMA NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema'))""";

    private KeptWrites() {
    }

    /** Whether the last statement has that warning. */
    public static boolean hasWarning(Connection connection) {
        try (Statement statement = connection.createStatement();
                ResultSet warnings = statement.executeQuery("SHOW WARNINGS")) {
            while (warnings.next()) {
                if (warnings.getInt("Code") == INCOMPLETE_ROLLBACK) {
                    return true;
                }
            }
            return false;
        } catch (SQLException lost) {
            return false;
        }
    }

    public static boolean isOnlyTemporary(Connection connection) {
        try (Statement statement = connection.createStatement()) {
            return statement.executeQuery(ONLY_TEMPORARY).next();
        } catch (SQLException cannotTell) {
            return false;
        }
    }
}
