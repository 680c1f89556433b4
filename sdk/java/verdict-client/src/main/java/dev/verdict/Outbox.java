package dev.verdict;

import dev.verdict.internal.events.EventDatabase;
import dev.verdict.internal.events.EventHeaders;
import java.nio.charset.StandardCharsets;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Set;
import java.util.UUID;
import java.util.zip.CRC32;

/**
 * Writes events in the transactions of its caller, and needs no cluster. {@code verdict outbox init} creates the
 * tables, and {@code verdict relay} publishes the events.
 */
public final class Outbox {
    /** The size of a TEXT column. */
    private static final int MAX_MYSQL_HEADERS = 65_535;
    private static final Set<String> NO_SUCH_TABLE = Set.of("42P01", "42S02");
    private static final String NO_OUTBOX = "this database has no outbox: run `verdict outbox init`";

    private Outbox() {
    }

    /**
     * Writes an event, and returns its id. It is published if the connection's transaction commits. Change the event's
     * object first, and with JPA flush: the lock on its row keeps the events of a key in order.
     *
     * @throws IllegalStateException if auto-commit is on
     */
    public static UUID add(Connection connection, NewEvent event) throws SQLException {
        if (connection.getAutoCommit()) {
            throw new IllegalStateException("auto-commit is on, so the event would be published even if its change "
                    + "fails: use the connection of the change's transaction");
        }
        EventDatabase db = new EventDatabase(connection);
        db.checkName("the topic", event.topic);
        db.checkName("the key", event.key);
        String headers = EventHeaders.write(event.headers);
        if (!db.isPostgres && headers.getBytes(StandardCharsets.UTF_8).length > MAX_MYSQL_HEADERS) {
            throw new IllegalArgumentException("the headers have more than " + MAX_MYSQL_HEADERS + " bytes");
        }
        CRC32 checksum = new CRC32();
        checksum.update(event.key.getBytes(StandardCharsets.UTF_8));
        UUID id = UUID.randomUUID();
        db.execute("INSERT INTO verdict_outbox (lane, id, topic, " + (db.isPostgres ? "key" : "`key`")
                + ", version, payload, headers, xid) VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
                checksum.getValue() % countLanes(db), db.isPostgres ? id : id.toString(), event.topic, event.key,
                event.version, event.payload.data, headers, event.xid == null ? null : Xids.toBytes(event.xid));
        return id;
    }

    /** As a part of the INSERT, this would lock the relay's row in MySQL. */
    private static long countLanes(EventDatabase db) throws SQLException {
        long lanes;
        try {
            lanes = db.number("SELECT MAX(lane) + 1 FROM verdict_relay");
        } catch (SQLException e) {
            boolean isMissing = NO_SUCH_TABLE.contains(String.valueOf(e.getSQLState()));
            throw isMissing ? new SQLException(NO_OUTBOX, e.getSQLState(), e.getErrorCode(), e) : e;
        }
        if (lanes == 0) {
            throw new SQLException(NO_OUTBOX);
        }
        return lanes;
    }
}
