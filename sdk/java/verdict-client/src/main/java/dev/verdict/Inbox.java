package dev.verdict;

import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Collection;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.LongAdder;
import java.util.function.ToLongFunction;

/**
 * What a consumer has applied, in the database that it changes. Pass the connection of the transaction that does the
 * work, roll back after any exception, and acknowledge the message after the commit. Threads can share an inbox.
 */
public final class Inbox {
    /** In which order the events of a key are applied. */
    public enum Order {
        // The column apply_order has the ordinal.
        /** A refused event holds back no other. */
        ANY,
        /** A refused event holds back the later ones of its key. */
        ARRIVAL,
        /**
         * 1, 2, 3 and so on. An event that arrives early is parked until those before it are applied. So is a new event
         * with a known version, until an operator decides: its producer went back in time.
         */
        VERSION
    }

    /** What {@link #apply} has done with an event. Commit and acknowledge it in each case. */
    public enum Applied {
        /** The handler has accepted it. */
        NOW,
        /** It was applied or parked before. */
        BEFORE,
        /** It was refused, waits for an earlier event of its key, or has the version of another event. */
        PARKED
    }

    /** How far an effect outside the database has got. */
    public enum Effect {
        /** It has not begun. Commit, cause it, then call {@link #finishEffect}. */
        NEW,
        /** It has begun, and its end is unknown: a consumer died, or another one is at work. */
        INTERRUPTED,
        /** It has happened. */
        FINISHED
    }

    /** The work for an event. It must not end the transaction. */
    @FunctionalInterface
    public interface Handler<E extends Exception> {
        /** After a {@link Refusal}, its statements are undone and the event is parked. */
        void apply(Connection db, Event event) throws SQLException, Refusal, E;
    }

    /** An event that is rolled back and comes again counts as applied twice. */
    public record Counts(long applied, long repeated) {
    }

    private final String consumer;
    private final LongAdder applied = new LongAdder();
    private final LongAdder repeated = new LongAdder();

    /** All processes of a consumer use the same name. */
    public Inbox(String consumer) {
        this.consumer = Objects.requireNonNull(consumer, "the consumer");
    }

    /** Records that this transaction applies an event. False if one has done so before: then skip it. */
    public boolean once(Connection db, Event event) throws SQLException {
        return count(inTransaction(db).remember(event, InboxTables.Progress.FINISHED));
    }

    /** False if this version or a later one was applied. Only {@link #newerEvent} notices a producer that went back. */
    public boolean newer(Connection db, String key, long version) throws SQLException {
        return count(inTransaction(db).raiseVersion(key, version));
    }

    /**
     * For events that hold the whole state. False if a later state or this one was applied: then skip it. The higher
     * version is the later state, and an event without one has version 0. If a producer went back and uses versions
     * again, it is the event that was written later.
     */
    public boolean newerEvent(Connection db, Event event) throws SQLException {
        InboxTables tables = inTransaction(db);
        VersionRecords records = new VersionRecords(tables);
        long version = event.version().orElse(0);
        long last = tables.lockKey(tables.db.checkName("the key", event.key()), version - 1);
        if (records.isRepeat(event, version, last)) {
            return count(false);
        }
        if (version <= last) {
            Applier.warn(consumer + " received " + event + " with a known version: its producer went back");
            if (!records.isWrittenAfter(event, last)) {
                return count(false);
            }
        }
        tables.setVersion(event.key(), version);
        records.add(event, version, last);
        return count(true);
    }

    /** Calls the handler once and in this order, also for parked events whose turn has come. */
    public <E extends Exception> Applied apply(Connection db, Event event, Order order, Handler<E> handler)
            throws SQLException, E {
        Objects.requireNonNull(order, "the order");
        Applied result = new Applier<>(inTransaction(db), handler, applied).apply(event, order);
        if (result == Applied.BEFORE) {
            repeated.increment();
        }
        return result;
    }

    /** Applies what {@code verdict inbox redrive} or {@code skip} has released, and returns the number of events. */
    public <E extends Exception> int applyReleased(Connection db, Handler<E> handler) throws SQLException, E {
        return new Applier<>(inTransaction(db), handler, applied).applyReleased();
    }

    /** Records that an effect outside the database begins, such as a payment. Commit before you cause it. */
    public Effect beginEffect(Connection db, Event event) throws SQLException {
        InboxTables tables = new InboxTables(db, consumer);
        if (count(tables.remember(event, InboxTables.Progress.BEGUN))) {
            return Effect.NEW;
        }
        return tables.isFinished(event) ? Effect.FINISHED : Effect.INTERRUPTED;
    }

    /** Records that an effect outside the database is known to have happened. */
    public void finishEffect(Connection db, Event event) throws SQLException {
        new InboxTables(db, consumer).finish(event);
    }

    /** The offset up to which the consumer has applied a log that it reads by itself. 0 at first. */
    public long position(Connection db, String log) throws SQLException {
        return new InboxTables(db, consumer).position(log);
    }

    /** Moves the position. False if another consumer has moved it: then roll back, and read on from the new one. */
    public boolean advance(Connection db, String log, long from, long to) throws SQLException {
        return inTransaction(db).advance(log, from, to);
    }

    /**
     * Forgets the events that were written longer than {@code window} before the newest applied one, and returns their
     * number. The window must cover all retries, outages, redrives and replays after which an event can come again.
     */
    public int clean(Connection db, Duration window) throws SQLException {
        if (window.isNegative() || window.isZero()) {
            throw new IllegalArgumentException("the window must be positive");
        }
        return new InboxTables(db, consumer).forget(TimeUnit.MICROSECONDS.convert(window));
    }

    /** What this object has counted. */
    public Counts counts() {
        return new Counts(applied.sum(), repeated.sum());
    }

    /** The counts in Prometheus's text format. Those of one consumer are added up. */
    public static String metrics(Collection<Inbox> inboxes) {
        return metric("verdict_inbox_applied_total", inboxes, Counts::applied)
                + metric("verdict_inbox_repeated_total", inboxes, Counts::repeated);
    }

    private static String metric(String name, Collection<Inbox> inboxes, ToLongFunction<Counts> count) {
        Map<String, Long> sums = new TreeMap<>();
        inboxes.forEach(inbox -> sums.merge(inbox.consumer, count.applyAsLong(inbox.counts()), Long::sum));
        StringBuilder text = new StringBuilder("# TYPE " + name + " counter\n");
        sums.forEach((consumer, sum) -> {
            String label = consumer.replace("\\", "\\\\").replace("\"", "\\\"").replace("\n", "\\n");
            text.append(name + "{consumer=\"" + label + "\"} " + sum + "\n");
        });
        return text.toString();
    }

    private boolean count(boolean isNew) {
        (isNew ? applied : repeated).increment();
        return isNew;
    }

    private InboxTables inTransaction(Connection db) throws SQLException {
        if (db.getAutoCommit()) {
            throw new IllegalStateException(
                    "auto-commit is on, so a crash would lose the event: use the connection of the work's transaction");
        }
        return new InboxTables(db, consumer);
    }
}
