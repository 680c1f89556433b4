package dev.verdict;

import dev.verdict.Inbox.Order;
import dev.verdict.internal.events.EventDatabase;
import dev.verdict.internal.events.EventHeaders;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.Comparator;
import java.util.List;
import java.util.Optional;
import java.util.OptionalLong;

/**
 * The rows of one consumer, which all SDKs and {@code verdict inbox} share.
 *
 * <p>While a handler runs, its event is marked: in {@code finished}, in the version of its key, or as the reason of its
 * parked row. The call overwrites the mark or is rolled back, so it lasts only if the handler commits by itself.
 */
final class InboxTables {
    static final String BLOCKED = "blocked: its handler ended the transaction";
    /** A version below this one is marked. */
    static final long LOWEST_VERSION = -4_000_000_000_000_000_000L;
    private static final long VERSION_OFFSET = 9_000_000_000_000_000_000L;
    private static final String OF_KEY = " WHERE consumer = ? AND event_key = ?";
    private static final String OF_ID = " WHERE consumer = ? AND id = ?";
    private static final String INSERT_KEY =
            "INSERT INTO verdict_inbox_key (consumer, event_key, version) VALUES (?, ?, ?)";
    private static final String SET_VERSION = "UPDATE verdict_inbox_key SET version = ?" + OF_KEY;

    /** The column {@code finished} has the ordinal. */
    enum Progress {
        BEGUN, FINISHED, RUNNING
    }

    record Parked(Event event, long place, Order order, String reason, boolean isReleased) {
    }

    final EventDatabase db;
    final String consumer;

    InboxTables(Connection connection, String consumer) throws SQLException {
        db = new EventDatabase(connection);
        this.consumer = db.checkName("the consumer", consumer);
    }

    private static String id(Event event) {
        return event.id().toString();
    }

    /** Returns false if the event was remembered before. */
    boolean remember(Event event, Progress progress) throws SQLException {
        return db.insertNew("INSERT INTO verdict_inbox (consumer, id, written_at, finished) VALUES (?, ?, ?, ?)",
                consumer, id(event), event.writtenAtMicros, progress.ordinal());
    }

    void forget(Event event) throws SQLException {
        db.execute("DELETE FROM verdict_inbox" + OF_ID, consumer, id(event));
    }

    void finish(Event event) throws SQLException {
        db.execute("UPDATE verdict_inbox SET finished = 1" + OF_ID, consumer, id(event));
    }

    boolean isFinished(Event event) throws SQLException {
        return db.number("SELECT finished FROM verdict_inbox" + OF_ID, consumer, id(event)) == 1;
    }

    /** For an event that is remembered. */
    boolean isBlocked(Event event) throws SQLException {
        String query = "SELECT finished, (SELECT reason FROM verdict_inbox_parked" + OF_ID + ") FROM verdict_inbox";
        // The lock is only for a row that is newer than the snapshot: with it, two repeats in MySQL can deadlock.
        for (String lock : List.of("", " FOR UPDATE")) {
            Optional<Boolean> found = db.find(query + OF_ID + lock,
                    row -> row.getLong(1) == Progress.RUNNING.ordinal() || BLOCKED.equals(row.getString(2)),
                    consumer, id(event), consumer, id(event));
            if (found.isPresent()) {
                return found.get();
            }
        }
        return false;
    }

    int forget(long windowMicros) throws SQLException {
        long newest = db.number("SELECT MAX(written_at) FROM verdict_inbox WHERE consumer = ?", consumer);
        return db.execute("DELETE FROM verdict_inbox WHERE consumer = ? AND written_at < ? AND finished = 1"
                + " AND id NOT IN (SELECT id FROM verdict_inbox_parked WHERE consumer = ?)",
                consumer, Math.max(newest, Long.MIN_VALUE + windowMicros) - windowMicros, consumer);
    }

    /** One consumer at a time works on a key. Returns the last applied version. */
    long lockKey(String key) throws SQLException {
        return lockKey(key, 0);
    }

    /** A new key gets the version {@code initial}. */
    long lockKey(String key, long initial) throws SQLException {
        db.execute(INSERT_KEY + (db.isPostgres
                ? " ON CONFLICT (consumer, event_key) DO UPDATE SET version = verdict_inbox_key.version"
                : " ON DUPLICATE KEY UPDATE version = version"), consumer, key, initial);
        return db.number("SELECT version FROM verdict_inbox_key" + OF_KEY + " FOR UPDATE", consumer, key);
    }

    void markKey(String key) throws SQLException {
        db.execute("UPDATE verdict_inbox_key SET version = version - ?" + OF_KEY + " AND version >= ?",
                VERSION_OFFSET, consumer, key, LOWEST_VERSION);
    }

    void setVersion(String key, long version) throws SQLException {
        db.execute(SET_VERSION, version, consumer, key);
    }

    boolean raiseVersion(String key, long version) throws SQLException {
        return db.insertNew(INSERT_KEY, consumer, db.checkName("the key", key), version)
                || db.execute(SET_VERSION + " AND version < ?", version, consumer, key, version) == 1;
    }

    long position(String log) throws SQLException {
        return db.number("SELECT position FROM verdict_inbox_log WHERE consumer = ? AND log = ?",
                consumer, db.checkName("the log", log));
    }

    boolean advance(String log, long from, long to) throws SQLException {
        db.checkName("the log", log);
        String insert = "INSERT INTO verdict_inbox_log (consumer, log, position) VALUES (?, ?, ?)";
        if (from == 0 && db.insertNew(insert, consumer, log, to)) {
            return true;
        }
        String update = "UPDATE verdict_inbox_log SET position = ? WHERE consumer = ? AND log = ? AND position = ?";
        // With useAffectedRows, MariaDB and MySQL do not count a row that stays the same.
        return from == to ? position(log) == from : db.execute(update, to, consumer, log, from) == 1;
    }

    void park(Event event, Order order, String reason) throws SQLException {
        long place = order == Order.VERSION ? event.version().orElseThrow() : nextPlace(event.key());
        db.insertNew("INSERT INTO verdict_inbox_parked (consumer, id, event_key, place, apply_order, topic, payload,"
                + " headers, reason, released, parked_at) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, 0, ?)",
                consumer, id(event), event.key(), place, order.ordinal(), event.topic(), event.payload().data,
                EventHeaders.write(event.allHeaders), reason, System.currentTimeMillis() * 1000);
    }

    private long nextPlace(String key) throws SQLException {
        lockKey(key);
        String last = "SELECT place FROM verdict_inbox_parked" + OF_KEY + " ORDER BY place DESC LIMIT 1 FOR UPDATE";
        return db.number(last, consumer, key) + 1;
    }

    void parkAgain(Event event, String reason) throws SQLException {
        db.execute("UPDATE verdict_inbox_parked SET reason = ?, released = 0" + OF_ID, reason, consumer, id(event));
    }

    void unpark(Event event) throws SQLException {
        db.execute("DELETE FROM verdict_inbox_parked" + OF_ID, consumer, id(event));
    }

    List<String> releasedKeys() throws SQLException {
        return db.query("SELECT DISTINCT event_key FROM verdict_inbox_parked WHERE consumer = ? AND released = 1"
                + " ORDER BY event_key LIMIT 100", row -> row.getString(1), consumer);
    }

    void endRelease(String key) throws SQLException {
        db.execute("UPDATE verdict_inbox_parked SET released = 0" + OF_KEY + " AND released = 1", consumer, key);
    }

    /** The first place behind this one at which a key has a parked event. */
    OptionalLong placeAfter(String key, long place) throws SQLException {
        return db.query("SELECT place FROM verdict_inbox_parked" + OF_KEY
                + " AND place > ? ORDER BY place LIMIT 1 FOR UPDATE", row -> row.getLong(1), consumer, key, place)
                .stream().mapToLong(Long::longValue).findFirst();
    }

    /** In the order in which they were written. There are several if a producer has used a version again. */
    List<Parked> parkedAt(String key, long place) throws SQLException {
        return db.query("SELECT id, place, apply_order, reason, released, payload, headers FROM verdict_inbox_parked"
                + OF_KEY + " AND place = ? ORDER BY parked_at, id FOR UPDATE",
                InboxTables::readParked, consumer, key, place)
                .stream().sorted(Comparator.comparingLong(parked -> parked.event().writtenAtMicros)).toList();
    }

    private static Parked readParked(ResultSet row) throws SQLException {
        try {
            Event event = Event.read(EventHeaders.read(row.getString("headers")), row.getBytes("payload"));
            if (!id(event).equals(row.getString("id"))) {
                throw new IllegalArgumentException("its headers are those of " + event);
            }
            return new Parked(event, row.getLong("place"), Order.values()[row.getInt("apply_order")],
                    row.getString("reason"), row.getLong("released") == 1);
        } catch (RuntimeException e) {
            throw new SQLException("the parked event " + row.getString("id") + " is damaged: repair or skip it", e);
        }
    }
}
