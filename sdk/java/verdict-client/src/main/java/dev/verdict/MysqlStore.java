package dev.verdict;

import dev.verdict.Rules.Row;
import dev.verdict.internal.db.LocalTransaction;
import dev.verdict.v1.BranchId;
import dev.verdict.v1.Reason;
import dev.verdict.v1.Stamp;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import javax.sql.DataSource;

/** A branch table in MariaDB or MySQL. */
final class MysqlStore extends Store {
    private static final int DUPLICATE_COLUMN = 1060;
    private static final int NO_SUCH_SAVEPOINT = 1305;
    /** A deadlock, and a row that was written after the transaction's snapshot. */
    private static final Set<Integer> CONFLICTS = Set.of(1213, 1020);
    /** A lock timeout, a killed statement, and the statement timeouts of MariaDB and MySQL. */
    private static final Set<Integer> TIMEOUTS = Set.of(1205, 1317, 1969, 3024);
    /** SIGNAL, and a violated CHECK in MySQL and MariaDB. */
    private static final Set<Integer> REJECTIONS = Set.of(1644, 3819, 4025);

    /** The names are qualified, because the service's code may change the session's database. */
    MysqlStore(DataSource source, LocalTransaction db) throws SQLException {
        super(source, "`" + readDatabase(db).replace("`", "``") + "`.");
    }

    private static String readDatabase(LocalTransaction db) throws SQLException {
        String name = db.queryOne("SELECT DATABASE()", row -> row.getString(1));
        if (name == null) {
            throw new SQLException("the connection has no database: name one in its URL");
        }
        return name;
    }

    @Override
    void setUp(LocalTransaction db) throws SQLException {
        Map<String, String> settings = new HashMap<>();
        db.query("SHOW GLOBAL VARIABLES WHERE Variable_name IN ('version', 'read_only', 'innodb_force_recovery',"
                + " 'innodb_read_only', 'innodb_flush_log_at_trx_commit', 'log_bin', 'sync_binlog')",
                row -> settings.put(row.getString(1), row.getString(2)));
        checkSettings(settings);
        List<String> tables = db.query("SELECT TABLE_NAME FROM information_schema.TABLES"
                + " WHERE TABLE_SCHEMA = DATABASE()"
                + " AND TABLE_NAME IN ('verdict_branch', 'verdict_stamp', 'verdict_horizon')", row -> row.getString(1));
        if (tables.contains("verdict_stamp")) {
            migrate(db, "ALTER TABLE " + branches + " ADD COLUMN result BLOB");
        }
        // The row of the horizon is written last.
        if (tables.size() < 3 || db.query("SELECT 1 FROM " + horizons, row -> 1).isEmpty()) {
            // With an open transaction, processes that start together could deadlock.
            db.execute("COMMIT");
            createTables(db, "mysql");
        }
    }

    private static void checkSettings(Map<String, String> settings) throws SQLException {
        String version = settings.get("version");
        int[] numbers = Arrays.stream(version.split("\\D+")).limit(2).mapToInt(Integer::parseInt).toArray();
        int[] oldest = version.contains("MariaDB") ? new int[] {10, 5} : new int[] {8, 0};
        if (Arrays.compare(numbers, oldest) < 0) {
            throw new SQLException("version is " + version + ": MariaDB 10.5, MySQL 8.0 or newer is needed");
        }
        require(settings, "read_only", "name the server that takes writes", "OFF");
        if (settings.containsKey("innodb_read_only")) {
            require(settings, "innodb_read_only", "name the server that takes writes", "OFF");
        }
        require(settings, "innodb_force_recovery", "set it to 0 and restart the server", "0");
        require(settings, "innodb_flush_log_at_trx_commit", "a crash can lose votes, set it to 1", "1", "3");
        if ("ON".equals(settings.get("log_bin"))) {
            require(settings, "sync_binlog", "a crash can lose votes, set it to 1", "1");
        }
    }

    private static void require(Map<String, String> settings, String name, String advice, String... allowed)
            throws SQLException {
        String value = settings.getOrDefault(name, "missing");
        if (!List.of(allowed).contains(value)) {
            throw new SQLException(name + " is " + value + ": " + advice);
        }
    }

    @Override
    void addResultColumn(LocalTransaction db, String statement) throws SQLException {
        String find = "SELECT 1 FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = DATABASE()"
                + " AND TABLE_NAME = 'verdict_branch' AND COLUMN_NAME = 'result'";
        try {
            if (db.query(find, row -> 1).isEmpty()) {
                db.execute(statement);
            }
        } catch (SQLException e) {
            // Another process may have added it meanwhile.
            if (e.getErrorCode() != DUPLICATE_COLUMN) {
                throw e;
            }
        }
    }

    @Override
    Stamp lockStamp(LocalTransaction db, boolean exclusive) throws SQLException {
        return readStamp(db, exclusive ? "FOR UPDATE" : "LOCK IN SHARE MODE");
    }

    @Override
    Locked lock(LocalTransaction db, BranchId id) throws SQLException {
        Stamp stamp = lockStamp(db, false);
        long number = Integer.toUnsignedLong(id.getNumber());
        List<Row> rows = List.of();
        // A purge may delete the row between the two statements.
        while (rows.isEmpty()) {
            db.execute("INSERT INTO " + branches + " (xid, number, state, payload, keep_until_ms)"
                    + " VALUES (?, ?, 5, '', " + RUNNING + ") ON DUPLICATE KEY UPDATE " + MARK_RUNNING,
                    id.getXid(), number);
            rows = db.query("SELECT " + ROW_COLUMNS + " FROM " + branches
                    + " WHERE xid = ? AND number = ? FOR UPDATE", Store::readRow, id.getXid(), number);
        }
        long horizonMs = db.queryOne("SELECT horizon_ms FROM " + horizons + " WHERE id = 1", row -> row.getLong(1));
        return new Locked(stamp.toBuilder().setHorizonMs(horizonMs).build(), rows.get(0));
    }

    @Override
    void mark(LocalTransaction db) throws SQLException {
        db.execute("SAVEPOINT verdict_handler");
    }

    @Override
    void checkMark(LocalTransaction db, BranchId id) throws SQLException {
        try {
            db.execute("RELEASE SAVEPOINT verdict_handler");
        } catch (SQLException e) {
            String text = "a handler has ended the transaction of its branch, perhaps with DDL or an ignored deadlock";
            throw e.getErrorCode() == NO_SUCH_SAVEPOINT ? new SQLException(text, e) : e;
        }
    }

    @Override
    int deleteOld(LocalTransaction db, long horizonMs) throws SQLException {
        List<BranchId> old = db.query(selectOld(), Store::readId, xidPrefix(horizonMs), horizonMs);
        if (!old.isEmpty()) {
            List<Object> values = new ArrayList<>(List.of(horizonMs));
            old.forEach(id -> values.addAll(List.of(id.getXid(), Integer.toUnsignedLong(id.getNumber()))));
            // By key, so that it waits for no other row.
            String keys = String.join(" OR ", Collections.nCopies(old.size(), "xid = ? AND number = ?"));
            db.execute("DELETE FROM " + branches + " WHERE state <> 0 AND keep_until_ms < ? AND (" + keys + ")",
                    values.toArray());
        }
        return old.size();
    }

    @Override
    boolean isConflict(SQLException error) {
        return CONFLICTS.contains(error.getErrorCode());
    }

    @Override
    Reason refusalFor(SQLException error) {
        int number = error.getErrorCode();
        String state = stateOf(error);
        boolean retryable = CONFLICTS.contains(number) || TIMEOUTS.contains(number);
        // An error without a number comes from the driver.
        boolean refuses = retryable || REJECTIONS.contains(number) || number > 0 && state.matches("(22|23|45).*");
        String code = number + " (" + state + ")";
        return refuses ? Refusal.makeReason(String.valueOf(error.getMessage()), code, retryable) : null;
    }
}
