package dev.verdict;

import dev.verdict.Rules.Row;
import dev.verdict.internal.db.LocalTransaction;
import dev.verdict.v1.BranchId;
import dev.verdict.v1.Reason;
import dev.verdict.v1.Stamp;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import javax.sql.DataSource;

/** A branch table in PostgreSQL. */
final class PostgresStore extends Store {
    private static final Set<String> CONFLICTS = Set.of("40001", "40P01");
    private static final Set<String> TIMEOUTS = Set.of("55P03", "57014");
    private static final String HAS_DURABLE_STORAGE = """
            SELECT coalesce(current_setting('verdict.durable_storage', true) = 'on'
            OR current_setting('neon.timeline_id', true) <> '' OR to_regproc('aurora_version') IS NOT NULL, false)""";

    PostgresStore(DataSource source) {
        super(source, "");
    }

    @Override
    void setUp(LocalTransaction db) throws SQLException {
        for (String setting : List.of("fsync", "full_page_writes", "synchronous_commit")) {
            if (db.queryOne("SHOW " + setting, row -> row.getString(1)).equals("off")) {
                String text = setting + " is off, so a crash can lose votes: turn it on";
                if (setting.equals("synchronous_commit")) {
                    throw new SQLException(text);
                }
                if (!db.queryOne(HAS_DURABLE_STORAGE, row -> row.getBoolean(1))) {
                    throw new SQLException(
                            text + "; if the storage is durable without it, set verdict.durable_storage to on");
                }
            }
        }
        // Concurrent creation of the same tables would fail.
        db.execute("SELECT pg_advisory_xact_lock(hashtextextended('verdict_branch', 0))");
        if (exists(db, stamps)) {
            migrate(db, "ALTER TABLE " + branches + " ADD COLUMN IF NOT EXISTS result bytea");
        }
        if (!exists(db, branches) || !exists(db, stamps) || !exists(db, horizons)) {
            createTables(db, "postgres");
        }
    }

    private static boolean exists(LocalTransaction db, String table) throws SQLException {
        return db.queryOne("SELECT to_regclass(?) IS NOT NULL", row -> row.getBoolean(1), table);
    }

    @Override
    void addResultColumn(LocalTransaction db, String statement) throws SQLException {
        // Only the owner may run the statement, even if it changes nothing.
        String find = "SELECT 1 FROM pg_attribute WHERE attrelid = to_regclass(?) AND attname = 'result'";
        if (db.query(find, row -> 1, branches).isEmpty()) {
            db.execute(statement);
        }
    }

    @Override
    Stamp lockStamp(LocalTransaction db, boolean exclusive) throws SQLException {
        db.execute("LOCK TABLE " + stamps + (exclusive ? " IN EXCLUSIVE MODE" : " IN ROW SHARE MODE"));
        return readStamp(db, "");
    }

    @Override
    Locked lock(LocalTransaction db, BranchId id) throws SQLException {
        String sql = "LOCK TABLE " + stamps + " IN ROW SHARE MODE; SET LOCAL verdict.handler = 'running';"
                + " INSERT INTO " + branches + " (xid, number, state, payload, keep_until_ms)"
                + " VALUES (?, ?, 5, '', " + RUNNING + ") ON CONFLICT (xid, number) DO UPDATE SET " + MARK_RUNNING
                + " RETURNING " + ROW_COLUMNS + ";"
                + " SELECT format, cluster, incarnation, horizon_ms FROM " + stamps + " JOIN " + horizons
                + " USING (id) WHERE id = 1";
        List<Row> rows = new ArrayList<>();
        Stamp.Builder stamp = Stamp.newBuilder();
        db.readEach(sql, List.of(row -> rows.add(readRow(row)),
                        row -> stamp.mergeFrom(toStamp(row)).setHorizonMs(row.getLong(4))),
                id.getXid(), Integer.toUnsignedLong(id.getNumber()));
        return new Locked(stamp.build(), rows.get(0));
    }

    @Override
    void mark(LocalTransaction db) {
        // The statements of the lock have done it.
    }

    @Override
    void checkMark(LocalTransaction db, BranchId id) throws SQLException {
        // The query also fails after an error that the handler has ignored.
        String mark = db.queryOne("SELECT current_setting('verdict.handler', true)", row -> row.getString(1));
        // RESET ALL empties the mark, but leaves the lock.
        String findLock = "SELECT 1 FROM pg_locks WHERE pid = pg_backend_pid() AND relation = to_regclass(?)"
                + " AND mode = 'RowShareLock'";
        if (!"running".equals(mark) && db.query(findLock, row -> 1, stamps).isEmpty()) {
            // A ROLLBACK has removed the row's mark, and the statements behind it in the same text have committed.
            db.execute("ROLLBACK; BEGIN ISOLATION LEVEL READ COMMITTED");
            db.execute("INSERT INTO " + branches + " (xid, number, state, payload, keep_until_ms) VALUES (?, ?, 5, '', "
                    + RUNNING + ") ON CONFLICT (xid, number) DO UPDATE SET keep_until_ms = " + RUNNING,
                    id.getXid(), Integer.toUnsignedLong(id.getNumber()));
            db.commit();
            throw new SQLException("a handler has ended the transaction of its branch");
        }
    }

    @Override
    int deleteOld(LocalTransaction db, long horizonMs) throws SQLException {
        return db.execute("DELETE FROM " + branches + " branch USING (" + selectOld() + " FOR UPDATE SKIP LOCKED) old"
                + " WHERE branch.xid = old.xid AND branch.number = old.number", xidPrefix(horizonMs), horizonMs);
    }

    @Override
    boolean isConflict(SQLException error) {
        return CONFLICTS.contains(stateOf(error));
    }

    @Override
    Reason refusalFor(SQLException error) {
        String state = stateOf(error);
        boolean retryable = CONFLICTS.contains(state) || TIMEOUTS.contains(state);
        boolean refuses = retryable || state.startsWith("22") || state.startsWith("23") || state.equals("P0001");
        return refuses ? Refusal.makeReason(String.valueOf(error.getMessage()), state, retryable) : null;
    }
}
