package dev.verdict;

import dev.verdict.Inbox.Applied;
import dev.verdict.Inbox.Order;
import dev.verdict.InboxTables.Parked;
import java.sql.SQLException;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.OptionalLong;
import java.util.Set;
import java.util.concurrent.atomic.LongAdder;

/** Applies the events of a key in an order, and parks those that cannot be applied now. It lasts for one call. */
final class Applier<E extends Exception> {
    /** Why an event is parked that was not refused: an earlier one has not arrived, or is parked. */
    private static final String EARLY = "early";
    private static final String BEHIND = "behind";
    private static final String WENT_BACK = "the producer went back: another event had this version";
    private static final Set<String> OWN_REASONS = Set.of(EARLY, BEHIND, WENT_BACK, InboxTables.BLOCKED);
    private static final String HANDLER_ENDED =
            "a handler ended the transaction with DDL, COMMIT or ROLLBACK: see docs/outbox.md#blocked-messages";
    /** With the pools of verdict-jta, its value changes when the transaction writes to another resource. */
    private static final String OTHER_WORK = "dev.verdict.other-work";
    /** A read of it flushes the transaction's JPA entities, and is "true" if they had changes. */
    private static final String FLUSH = "dev.verdict.flush";
    private static final int MYSQL_NO_SAVEPOINT = 1305;
    private static final Set<String> POSTGRES_NO_SAVEPOINT = Set.of("3B001", "25P01");

    /** Marks an event as {@link InboxTables} describes. */
    private interface Mark {
        void set() throws SQLException;
    }

    /** The event has its mark before the savepoint. */
    private static final Mark ONLY_ID = () -> { };

    private final InboxTables tables;
    private final VersionRecords records;
    private final Inbox.Handler<E> handler;
    private final LongAdder accepted;

    Applier(InboxTables tables, Inbox.Handler<E> handler, LongAdder accepted) {
        this.tables = tables;
        this.records = new VersionRecords(tables);
        this.handler = Objects.requireNonNull(handler, "the handler");
        this.accepted = accepted;
    }

    Applied apply(Event event, Order order) throws SQLException, E {
        tables.db.checkName("the key", event.key());
        if (order == Order.VERSION && event.version().orElse(0) >= 1) {
            return applyVersion(event, event.version().getAsLong());
        }
        if (order == Order.ARRIVAL) {
            tables.lockKey(event.key());
        }
        if (!tables.remember(event, InboxTables.Progress.RUNNING)) {
            requireUnblocked(event, tables.isBlocked(event));
            return Applied.BEFORE;
        }
        Applied applied = applyNew(event, order);
        tables.finish(event);
        return applied;
    }

    private Applied applyNew(Event event, Order order) throws SQLException, E {
        if (order == Order.VERSION) {
            return park(event, Order.ANY, "the message has no version of 1 or more");
        }
        if (order == Order.ARRIVAL && tables.placeAfter(event.key(), Long.MIN_VALUE).isPresent()) {
            return park(event, order, BEHIND);
        }
        Optional<String> refusal = runHandler(event, ONLY_ID);
        return refusal.isPresent() ? park(event, order, refusal.get()) : Applied.NOW;
    }

    private Applied applyVersion(Event event, long version) throws SQLException, E {
        long last = tables.lockKey(event.key());
        requireUnblocked(event, last < InboxTables.LOWEST_VERSION);
        if (records.isRepeat(event, version, last)) {
            return Applied.BEFORE;
        }
        List<Parked> sameVersion = tables.parkedAt(event.key(), version).stream()
                .filter(parked -> parked.order() == Order.VERSION).toList();
        Optional<Parked> own = sameVersion.stream().filter(parked -> parked.event().id().equals(event.id())).findAny();
        if (own.isPresent()) {
            requireUnblocked(event, own.get().reason().equals(InboxTables.BLOCKED));
            return Applied.BEFORE;
        }
        if (version <= last) {
            // Later versions would be applied over the gap. So the key goes back with its producer, and they are early.
            tables.setVersion(event.key(), version - 1);
            return park(event, Order.VERSION, WENT_BACK);
        }
        if (!sameVersion.isEmpty()) {
            return park(event, Order.VERSION, WENT_BACK);
        }
        if (version > last + 1) {
            return park(event, Order.VERSION, EARLY);
        }
        Optional<String> refusal = runHandler(event, () -> tables.markKey(event.key()));
        if (refusal.isPresent()) {
            return park(event, Order.VERSION, refusal.get());
        }
        tables.setVersion(event.key(), version);
        records.add(event, version, last);
        applyParked(event.key(), version);
        return Applied.NOW;
    }

    int applyReleased() throws SQLException, E {
        int applied = 0;
        for (String key : tables.releasedKeys()) {
            applied += applyParked(key, tables.lockKey(key));
        }
        return applied;
    }

    /** The key is locked, and has this version. */
    private int applyParked(String key, long version) throws SQLException, E {
        int applied = 0;
        long last = version;
        OptionalLong next = tables.placeAfter(key, Long.MIN_VALUE);
        while (next.isPresent()) {
            long place = next.getAsLong();
            for (Parked found : tables.parkedAt(key, place)) {
                Parked parked = found;
                if (parked.order() == Order.VERSION && place <= last) {
                    last = place - 1;
                    parked = goBackTo(parked);
                }
                if (isDue(parked, last) && retry(parked)) {
                    tables.unpark(parked.event());
                    applied++;
                    if (parked.order() == Order.VERSION) {
                        tables.setVersion(key, place);
                        records.add(parked.event(), place, last);
                        last = place;
                    }
                } else if (parked.order() != Order.ANY) {
                    // The others follow this one. Until then the key must not keep other keys from their turn.
                    tables.endRelease(key);
                    return applied;
                }
            }
            next = tables.placeAfter(key, place);
        }
        return applied;
    }

    /** Another event has taken the version of a parked one. Makes it the next again, for an operator to decide. */
    private Parked goBackTo(Parked parked) throws SQLException {
        tables.setVersion(parked.event().key(), parked.place() - 1);
        if (!parked.reason().equals(EARLY) || parked.isReleased()) {
            return parked;
        }
        tables.parkAgain(parked.event(), WENT_BACK);
        logParked(parked.event(), WENT_BACK);
        return new Parked(parked.event(), parked.place(), parked.order(), WENT_BACK, false);
    }

    private static boolean isDue(Parked parked, long last) {
        return switch (parked.order()) {
            case ANY -> parked.isReleased();
            case ARRIVAL -> parked.isReleased() || parked.reason().equals(BEHIND);
            case VERSION -> parked.place() == last + 1 && (parked.isReleased() || parked.reason().equals(EARLY));
        };
    }

    private boolean retry(Parked parked) throws SQLException, E {
        Event event = parked.event();
        // A redrive of all keys must not repeat the work of a blocked event.
        Optional<String> refusal = parked.reason().equals(InboxTables.BLOCKED) ? Optional.of(InboxTables.BLOCKED)
                : runHandler(event, () -> tables.parkAgain(event, InboxTables.BLOCKED));
        if (refusal.isPresent()) {
            tables.parkAgain(event, refusal.get());
            logParked(event, refusal.get());
        }
        return refusal.isEmpty();
    }

    /** If the handler refuses the event, undoes what it has changed and returns the reason. */
    private Optional<String> runHandler(Event event, Mark mark) throws SQLException, E {
        // A refusal would also undo earlier changes that the handler's queries have flushed.
        flushEntities();
        // As SQL, because drivers refuse setSavepoint in an XA branch.
        tables.db.execute("SAVEPOINT verdict_inbox");
        mark.set();
        String otherWork = tables.db.connection.getClientInfo(OTHER_WORK);
        try {
            handler.apply(tables.db.connection, event);
        } catch (Refusal refusal) {
            // The savepoint does not reset entities, so their changes would be written with the parked event.
            if (flushEntities()) {
                throw new SQLException(event + " cannot be parked, because its handler has changed entities: roll "
                        + "back, and refuse before such changes", "25000", refusal);
            }
            if (!Objects.equals(otherWork, tables.db.connection.getClientInfo(OTHER_WORK))) {
                throw new SQLException(event + " cannot be parked, because its handler has written to another "
                        + "resource: roll back, and refuse before such work", "25000", refusal);
            }
            endSavepoint("ROLLBACK TO", event);
            endSavepoint("RELEASE", event);
            String text = refusal.reason().getText();
            return Optional.of(OWN_REASONS.contains(text) ? "refused: " + text : text);
        } catch (Exception error) {
            forget(event, mark, otherWork, error);
            throw error;
        }
        endSavepoint("RELEASE", event);
        accepted.increment();
        return Optional.empty();
    }

    /** Undoes a handler that has failed, and its mark. The application may go on, and commit. */
    private void forget(Event event, Mark mark, String otherWork, Exception error) {
        try {
            // No savepoint undoes such work, so the mark has to stay with it.
            if (flushEntities() || !Objects.equals(otherWork, tables.db.connection.getClientInfo(OTHER_WORK))) {
                return;
            }
            tables.db.execute("ROLLBACK TO SAVEPOINT verdict_inbox");
            if (mark == ONLY_ID) {
                tables.forget(event);
            }
        } catch (SQLException | RuntimeException ended) {
            error.addSuppressed(ended);
        }
    }

    private boolean flushEntities() throws SQLException {
        return Boolean.parseBoolean(tables.db.connection.getClientInfo(FLUSH));
    }

    private void endSavepoint(String verb, Event event) throws SQLException {
        try {
            tables.db.execute(verb + " SAVEPOINT verdict_inbox");
        } catch (SQLException e) {
            boolean isLost = e.getErrorCode() == MYSQL_NO_SAVEPOINT
                    || POSTGRES_NO_SAVEPOINT.contains(String.valueOf(e.getSQLState()));
            throw isLost ? new SQLException(event + " has failed, because " + HANDLER_ENDED, e) : e;
        }
    }

    private static void requireUnblocked(Event event, boolean isBlocked) throws SQLException {
        if (isBlocked) {
            throw new SQLException(event + " is blocked, because " + HANDLER_ENDED);
        }
    }

    private Applied park(Event event, Order order, String reason) throws SQLException {
        tables.park(event, order, reason);
        if (!reason.equals(EARLY) && !reason.equals(BEHIND)) {
            logParked(event, reason);
        }
        return Applied.PARKED;
    }

    private void logParked(Event event, String reason) {
        warn(tables.consumer + " parked " + event + ": " + reason);
    }

    static void warn(String text) {
        Calls.LOG.log(System.Logger.Level.WARNING, text.replaceAll("\\p{Cntrl}", " "));
    }
}
