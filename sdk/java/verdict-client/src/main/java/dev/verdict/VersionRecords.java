package dev.verdict;

import dev.verdict.internal.events.EventDatabase;
import java.nio.charset.StandardCharsets;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.sql.SQLException;
import java.util.HexFormat;
import java.util.List;

/**
 * Which event had which version of a key. See inbox/version_records.rs in Rust, whose ids and rules all SDKs use.
 *
 * <p>A producer whose database goes back in time uses versions again, so a known version does not prove a repeat. Each
 * applied version therefore gets a row in {@code verdict_inbox}. It is cleaned like any id, except that of a key's
 * latest version. The caller has locked the event's key, whose version is {@code last}.
 */
final class VersionRecords {
    /** In {@code finished}, for the latest version of a key. No release cleans such a row. */
    private static final int KEPT = 3;
    /** An id has digits for the key, the version and the event. So the records of a key sort by version. */
    private static final int KEY_DIGITS = 15;
    private static final int EVENT_DIGITS = 5;
    /**
     * In PostgreSQL an event has the time at which its transaction began, so it can seem newer than a higher version.
     * A lead of less than this proves nothing.
     */
    private static final long OVERLAP_MICROS = 60_000_000;
    private static final String BETWEEN = " WHERE consumer = ? AND id BETWEEN ? AND ?";
    private static final String FOR_UPDATE = " FOR UPDATE";

    private record VersionRecord(String id, long writtenAt) {
        static VersionRecord of(Event event, long version) {
            return new VersionRecord(prefix(event.key(), version) + digest(event.id().toString(), EVENT_DIGITS),
                    event.writtenAtMicros);
        }

        boolean hasSameVersion(VersionRecord other) {
            return id.regionMatches(0, other.id, 0, id.length() - EVENT_DIGITS);
        }
    }

    private final EventDatabase db;
    private final String consumer;

    VersionRecords(InboxTables tables) {
        db = tables.db;
        consumer = tables.consumer;
    }

    boolean isRepeat(Event event, long version, long last) throws SQLException {
        VersionRecord own = VersionRecord.of(event, version);
        boolean isKnownVersion = version <= last;
        List<VersionRecord> records = readFrom(event.key(), version, "");
        // A record may be newer than the snapshot. The lock is only for that: with it, two new keys can deadlock.
        if (isKnownVersion && !records.contains(own)) {
            records = readFrom(event.key(), version, FOR_UPDATE);
        }
        if (records.contains(own)) {
            return true;
        }
        if (records.isEmpty()) {
            return isKnownVersion;
        }
        long lead = own.writtenAt() - records.stream().mapToLong(VersionRecord::writtenAt).max().orElseThrow();
        if (own.hasSameVersion(records.getFirst())) {
            // An older event has lost its record, or comes from a producer whose clock is behind.
            return lead < 0 && !hasEarlier(event, version);
        }
        if (lead <= 0) {
            return true;
        }
        if (lead >= OVERLAP_MICROS) {
            return false;
        }
        boolean isUnclear = isKnownVersion || !hasEarlier(event, version);
        if (isUnclear) {
            Applier.warn(consumer + " skipped " + event
                    + ", written shortly after a higher version: check whether its producer went back");
        }
        return isUnclear;
    }

    /** Whether an event was written after the one that has given its key the version {@code last}. */
    boolean isWrittenAfter(Event event, long last) throws SQLException {
        return readFrom(event.key(), last, FOR_UPDATE).stream()
                .allMatch(each -> each.writtenAt() < event.writtenAtMicros);
    }

    /** Records that an event has moved its key from the version {@code last} to {@code version}. */
    void add(Event event, long version, long last) throws SQLException {
        db.insertNew("INSERT INTO verdict_inbox (consumer, id, written_at, finished) VALUES (?, ?, ?, ?)",
                consumer, VersionRecord.of(event, version).id(), event.writtenAtMicros, KEPT);
        // The record of a higher version stays: it tells the events of undone transactions from new ones.
        if (last < version) {
            db.execute("UPDATE verdict_inbox SET finished = 1" + BETWEEN,
                    consumer, firstId(event.key(), last), lastId(event.key(), last));
        }
    }

    /** The records of the lowest version that has some, from {@code version} on. */
    private List<VersionRecord> readFrom(String key, long version, String lock) throws SQLException {
        List<VersionRecord> records = db.query(
                "SELECT id, written_at FROM verdict_inbox" + BETWEEN + " ORDER BY id LIMIT 16" + lock,
                row -> new VersionRecord(row.getString(1), row.getLong(2)),
                consumer, firstId(key, version), lastId(key, Long.MAX_VALUE));
        return records.stream().filter(each -> each.hasSameVersion(records.getFirst())).toList();
    }

    /** Cleaning goes by age. If it has left an earlier record of the key, it has not deleted one of this event. */
    private boolean hasEarlier(Event event, long version) throws SQLException {
        return db.find("SELECT id FROM verdict_inbox" + BETWEEN + " AND written_at <= ? AND finished = 1 LIMIT 1",
                row -> row.getString(1), consumer, firstId(event.key(), Long.MIN_VALUE), firstId(event.key(), version),
                event.writtenAtMicros).isPresent();
    }

    private static String firstId(String key, long version) {
        return prefix(key, version) + "0".repeat(EVENT_DIGITS);
    }

    private static String lastId(String key, long version) {
        return prefix(key, version) + "g".repeat(EVENT_DIGITS);
    }

    private static String prefix(String key, long version) {
        return digest(key, KEY_DIGITS) + withoutA(HexFormat.of().toHexDigits(version - Long.MIN_VALUE));
    }

    private static String digest(String text, int length) {
        try {
            byte[] hash = MessageDigest.getInstance("SHA-256").digest(text.getBytes(StandardCharsets.UTF_8));
            return withoutA(HexFormat.of().formatHex(hash).substring(0, length));
        } catch (NoSuchAlgorithmException e) {
            throw new IllegalStateException("this Java runtime has no SHA-256", e);
        }
    }

    /** Uses the letters b to g, because Danish and Norwegian collations sort "aa" after "z". */
    private static String withoutA(String hex) {
        StringBuilder digits = new StringBuilder();
        hex.chars().map(digit -> Character.isLetter(digit) ? digit + 1 : digit).forEach(digits::appendCodePoint);
        return digits.toString();
    }
}
