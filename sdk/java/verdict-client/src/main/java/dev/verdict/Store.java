package dev.verdict;

import com.google.protobuf.ByteString;
import dev.verdict.Rules.Row;
import dev.verdict.internal.db.LocalTransaction;
import dev.verdict.v1.BranchId;
import dev.verdict.v1.Reason;
import dev.verdict.v1.Stamp;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.List;
import java.util.Objects;
import javax.sql.DataSource;

/** The statements of a branch table. Subclasses have what differs between databases. */
abstract class Store {
    static final int FORMAT = 2;
    static final int PURGE_BATCH = 256;
    /**
     * The value of {@code keep_until_ms} while a call runs. The call overwrites it or rolls back, so it becomes durable
     * only if a handler commits by itself. The next lock then turns it into {@link #BLOCKED}, which is never committed.
     */
    static final long RUNNING = 9_000_000_000_000_000L;
    static final long BLOCKED = RUNNING + 1;
    /** The assignment with which a call locks a row that exists. */
    static final String MARK_RUNNING = "keep_until_ms = CASE verdict_branch.keep_until_ms WHEN " + RUNNING
            + " THEN " + BLOCKED + " ELSE " + RUNNING + " END";
    static final String ROW_COLUMNS = "state, payload, reason, source_code, retryable, result, keep_until_ms";
    private static final int RECOVER_LIMIT = 50_000;

    /** A locked branch, and the stored stamp, which has no term. */
    record Locked(Stamp stamp, Row row) {
    }

    final DataSource source;
    final String branches;
    final String stamps;
    final String horizons;

    /** {@code prefix} qualifies the names of the tables. */
    Store(DataSource source, String prefix) {
        this.source = source;
        branches = prefix + "verdict_branch";
        stamps = prefix + "verdict_stamp";
        horizons = prefix + "verdict_horizon";
    }

    /** Checks the server, and creates or migrates the tables. */
    static Store open(DataSource source) throws SQLException {
        try (LocalTransaction db = LocalTransaction.begin(source)) {
            Store store = switch (db.productName()) {
                case "PostgreSQL" -> new PostgresStore(source);
                case "MariaDB", "MySQL" -> new MysqlStore(source, db);
                default -> throw new SQLException(
                        "a branch table needs PostgreSQL, MariaDB or MySQL, not " + db.productName());
            };
            store.setUp(db);
            db.commit();
            return store;
        }
    }

    abstract void setUp(LocalTransaction db) throws SQLException;

    /** The exclusive lock waits for all transactions that have the shared one. */
    abstract Stamp lockStamp(LocalTransaction db, boolean exclusive) throws SQLException;

    /** Marks the transaction, so that {@link #checkMark} fails if the service's code has ended it. */
    abstract void mark(LocalTransaction db) throws SQLException;

    abstract void checkMark(LocalTransaction db, BranchId id) throws SQLException;

    /** Deletes up to {@link #PURGE_BATCH} ended branches, and returns their number. */
    abstract int deleteOld(LocalTransaction db, long horizonMs) throws SQLException;

    /** Whether the same transaction may succeed now. */
    abstract boolean isConflict(SQLException error);

    /** The reason with which work that has met this error is refused. Null if the call has to be repeated. */
    abstract Reason refusalFor(SQLException error);

    /**
     * The order matters. With the stamp locked, a restored cluster waits for this vote. A process that deletes rows
     * raises the horizon first, so the horizon, read last, shows whether a missing row may have been deleted.
     */
    abstract Locked lock(LocalTransaction db, BranchId id) throws SQLException;

    static Row readRow(ResultSet row) throws SQLException {
        if (row.getLong(7) == BLOCKED) {
            throw new SQLException("the branch is blocked, because its handler ended the transaction:"
                    + " see docs/branch-tables.md#blocked-branches");
        }
        int state = row.getInt(1);
        if (state < 0 || state >= Rules.State.values().length) {
            throw new SQLException("the branch has the unknown state " + state + ": upgrade verdict-client");
        }
        String text = row.getString(3);
        String code = Objects.requireNonNullElse(row.getString(4), "");
        Reason refusal = text == null ? null : Refusal.makeReason(text, code, row.getBoolean(5));
        // A prepared branch has no refusal, so its owner needs no column of its own.
        String owner = state == Rules.State.PREPARED.ordinal() ? row.getString(4) : null;
        return new Row(Rules.State.values()[state], readBytes(row, 2), refusal, readBytes(row, 6), owner);
    }

    private static ByteString readBytes(ResultSet row, int column) throws SQLException {
        byte[] bytes = row.getBytes(column);
        return bytes == null ? ByteString.EMPTY : ByteString.copyFrom(bytes);
    }

    Stamp readStamp(LocalTransaction db, String lockClause) throws SQLException {
        String select = "SELECT format, cluster, incarnation FROM " + stamps + " WHERE id = 1 " + lockClause;
        return db.queryOne(select, Store::toStamp);
    }

    static Stamp toStamp(ResultSet row) throws SQLException {
        requireFormat(row.getLong(1));
        return Stamp.newBuilder().setCluster(readBytes(row, 2)).setIncarnation(row.getLong(3)).build();
    }

    private static void requireFormat(long format) throws SQLException {
        if (format != FORMAT) {
            throw new SQLException("the branch table has format " + format + ", this program needs " + FORMAT
                    + ": upgrade verdict-client");
        }
    }

    void save(LocalTransaction db, BranchId id, Row row, long keepUntilMs) throws SQLException {
        Reason refusal = row.refusal();
        db.execute("UPDATE " + branches + " SET state = ?, payload = ?, reason = ?, source_code = ?, retryable = ?,"
                + " keep_until_ms = ?, result = ? WHERE xid = ? AND number = ?",
                row.state().ordinal(), row.payload(), refusal == null ? null : refusal.getText(),
                refusal == null ? row.owner() : refusal.getSourceCode(),
                refusal == null ? null : refusal.getRetryable(),
                keepUntilMs, row.result(), id.getXid(), Integer.toUnsignedLong(id.getNumber()));
    }

    /** Stores the first cluster, or a newer incarnation of it. */
    void saveStamp(Stamp stamp) throws SQLException {
        try (LocalTransaction db = LocalTransaction.begin(source)) {
            Stamp stored = lockStamp(db, true);
            // Another process may have saved it, or a newer one.
            if (stored.getCluster().isEmpty()
                    || stored.getCluster().equals(stamp.getCluster())
                    && stored.getIncarnation() < stamp.getIncarnation()) {
                db.execute("UPDATE " + stamps + " SET cluster = ?, incarnation = ? WHERE id = 1",
                        stamp.getCluster(), stamp.getIncarnation());
            }
            db.commit();
        }
    }

    /** Returns the number of deleted rows. */
    int purge(long horizonMs) throws SQLException {
        // Two transactions: the horizon is durable before anything is deleted.
        try (LocalTransaction db = LocalTransaction.begin(source)) {
            db.execute("UPDATE " + horizons + " SET horizon_ms = ? WHERE id = 1 AND horizon_ms < ?",
                    horizonMs, horizonMs);
            db.commit();
        }
        try (LocalTransaction db = LocalTransaction.begin(source)) {
            int deleted = deleteOld(db, horizonMs);
            db.commit();
            return deleted;
        }
    }

    /** Selects the keys of rows to delete. Its parameters are {@link #xidPrefix} and the horizon. */
    String selectOld() {
        return "SELECT xid, number FROM " + branches + " WHERE xid < ? AND state <> 0 AND keep_until_ms < ?"
                + " ORDER BY xid, number LIMIT " + PURGE_BATCH;
    }

    /** The first six bytes of the xids of a time. */
    static ByteString xidPrefix(long timeMs) {
        return ByteString.copyFrom(ByteBuffer.allocate(8).putLong(timeMs).array(), 2, 6);
    }

    List<BranchId> listPrepared() throws SQLException {
        try (LocalTransaction db = LocalTransaction.begin(source)) {
            return db.query("SELECT xid, number FROM " + branches + " WHERE state = 0 ORDER BY xid, number LIMIT "
                    + RECOVER_LIMIT, Store::readId);
        }
    }

    List<Listing.Listed> listRecords(Listing page) throws SQLException {
        try (LocalTransaction db = LocalTransaction.begin(source)) {
            // MariaDB would scan the index from its start for a comparison of rows.
            return db.query("SELECT xid, number, state FROM " + branches + " WHERE xid >= ? AND (xid > ? OR number > ?)"
                    + " ORDER BY xid, number LIMIT " + page.limit(),
                    row -> new Listing.Listed(new Listing.Key(readBytes(row, 1), row.getLong(2)), row.getInt(3)),
                    page.after().xid(), page.after().xid(), page.after().number());
        }
    }

    long readHorizonMs() throws SQLException {
        try (LocalTransaction db = LocalTransaction.begin(source)) {
            return db.queryOne("SELECT horizon_ms FROM " + horizons + " WHERE id = 1", row -> row.getLong(1));
        }
    }

    static BranchId readId(ResultSet row) throws SQLException {
        return BranchId.newBuilder().setXid(readBytes(row, 1)).setNumber((int) row.getLong(2)).build();
    }

    /** Format 1 has no column {@code result}. The format is set last, so this can be repeated after a kill. */
    void migrate(LocalTransaction db, String addColumn) throws SQLException {
        for (long format : db.query("SELECT format FROM " + stamps + " WHERE id = 1", row -> row.getLong(1))) {
            if (format != 1) {
                requireFormat(format);
                return;
            }
            String setFormat = "UPDATE " + stamps + " SET format = 2 WHERE id = 1 AND format = 1";
            try {
                addResultColumn(db, addColumn);
                db.execute(setFormat);
            } catch (SQLException e) {
                throw new SQLException("could not migrate the branch table from format 1 (" + e.getMessage()
                        + "). Have its owner run:\n" + addColumn + ";\n" + setFormat + ";", e);
            }
        }
    }

    /** Succeeds if the column exists. */
    abstract void addResultColumn(LocalTransaction db, String statement) throws SQLException;

    static void createTables(LocalTransaction db, String database) throws SQLException {
        try (InputStream file = Store.class.getResourceAsStream(database + "/table/verdict_branch.sql")) {
            String schema = new String(file.readAllBytes(), StandardCharsets.UTF_8).replaceAll("--.*", "");
            for (String statement : schema.strip().split(";")) {
                db.execute(statement.strip());
            }
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    static String stateOf(SQLException error) {
        return Objects.requireNonNullElse(error.getSQLState(), "");
    }
}
