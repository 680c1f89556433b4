package dev.verdict;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.Inbox.Applied;
import dev.verdict.Inbox.Effect;
import dev.verdict.Inbox.Order;
import dev.verdict.internal.db.Statements;
import dev.verdict.servers.DatabaseServer;
import dev.verdict.testing.TestCluster;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.FieldSource;

/** tests/scenarios/test_events.py adds a relay, and another SDK. */
class EventsTest {
    private static final List<DatabaseServer> SERVERS = new ArrayList<>();
    @TempDir
    private static Path folder;

    private final String consumer = UUID.randomUUID().toString();
    private final Inbox inbox = new Inbox(consumer);
    private String refused = "";

    @BeforeAll
    static void start() throws Exception {
        SERVERS.addAll(List.of(DatabaseServer.postgres(), DatabaseServer.mariaDb(), DatabaseServer.mysql()));
        for (DatabaseServer server : SERVERS) {
            try (Connection db = connect(server)) {
                fails("verdict outbox init", () -> Outbox.add(db, NewEvent.of("t", "k", "")));
            }
            command(server, "outbox init --lanes=3");
            server.sql("CREATE TABLE seen (n SERIAL PRIMARY KEY, consumer text, payload text)");
        }
    }

    @AfterAll
    static void stop() throws IOException {
        for (DatabaseServer server : SERVERS) {
            server.close();
        }
    }

    private static void command(DatabaseServer server, String line) throws Exception {
        Files.writeString(folder.resolve("dsn"), server.dsn());
        Files.writeString(folder.resolve("relay.toml"),
                "database = { dsn_file = 'dsn', kind = '" + (server.isPostgres() ? "postgres" : "mysql") + "' }");
        ProcessBuilder command = new ProcessBuilder(TestCluster.binary()).directory(folder.toFile());
        command.command().addAll(List.of(line.split(" ")));
        Process process = command.redirectErrorStream(true).start();
        String output = new String(process.getInputStream().readAllBytes(), StandardCharsets.UTF_8);
        assertEquals(0, process.waitFor(), output);
    }

    private static Connection connect(DatabaseServer server) throws SQLException {
        Connection db = DriverManager.getConnection(server.jdbcUrl());
        db.setTransactionIsolation(Connection.TRANSACTION_READ_COMMITTED);
        db.setAutoCommit(false);
        return db;
    }

    private static void fails(String part, Executable call) {
        Exception error = assertThrows(Exception.class, call);
        assertTrue(error.getMessage().contains(part), error::toString);
    }

    /** The number is its version, its payload and its time in seconds. */
    private static Event event(String key, int number) {
        return event(UUID.randomUUID(), key, number, number);
    }

    private static Event event(UUID id, String key, int version, long second) {
        byte[] text = Integer.toString(version).getBytes(StandardCharsets.UTF_8);
        return Event.read(Map.of("verdict-id", id, "verdict-topic", "t", "verdict-key", key,
                "verdict-time", second * 1_000_000, "verdict-source", UUID.randomUUID(), "verdict-position", 1,
                "verdict-version", text), text);
    }

    /** One each second. */
    private static List<Event> writtenFrom(int second, String key, int... versions) {
        return IntStream.range(0, versions.length)
                .mapToObj(index -> event(UUID.randomUUID(), key, versions[index], second + index)).toList();
    }

    private void assertApplied(Connection db, Applied expected, List<Event> events) throws SQLException {
        for (Event event : events) {
            assertEquals(expected, inbox.apply(db, event, Order.VERSION, this::handle), event::toString);
        }
    }

    private void handle(Connection db, Event event) throws SQLException, Refusal {
        String payload = event.payload().text();
        new Statements(db).execute("INSERT INTO seen (consumer, payload) VALUES (?, ?)", consumer, payload);
        if (payload.equals(refused)) {
            // The inbox has a reason of its own with this text.
            throw new Refusal("early", "CLOSED");
        }
    }

    private String seen(Connection db) throws SQLException {
        db.commit();
        return String.join("", new Statements(db)
                .query("SELECT payload FROM seen WHERE consumer = ? ORDER BY n", row -> row.getString(1), consumer));
    }

    private int release(DatabaseServer server, Connection db, String verb, String key) throws Exception {
        db.commit();
        command(server, "inbox " + verb + " --consumer " + consumer + " --key " + key);
        return inbox.applyReleased(db, this::handle);
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void theOutboxWritesInTheTransactionAndRefusesWhatItCannotKeep(DatabaseServer server) throws Exception {
        try (Connection db = connect(server)) {
            Outbox.add(db, NewEvent.of("t", "🚌".repeat(255), "").version(1).xid(Xids.next()));
            db.rollback();
            UUID id = Outbox.add(db, NewEvent.of("t", "123456789", ""));
            fails("surrogate", () -> Outbox.add(db, NewEvent.of("t", "\ud800", "")));
            fails("surrogate", () -> NewEvent.of("t", "k", "").header("a", "\ud800"));
            fails("not the id", () -> NewEvent.of("t", "k", "").xid(UUID.randomUUID()));
            if (!server.isPostgres()) {
                fails("255", () -> Outbox.add(db, NewEvent.of("t", "k".repeat(256), "")));
                fails("65535", () -> Outbox.add(db, NewEvent.of("t", "k", "").header("a", "é".repeat(40_000))));
            }
            db.commit();
            db.setAutoCommit(true);
            fails("auto-commit is on", () -> Outbox.add(db, NewEvent.of("t", "k", "")));
            assertEquals(List.of(id + " " + 0xCBF43926L % 3),
                    server.sql("SELECT CONCAT(id, ' ', lane) FROM verdict_outbox"));
        }
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void idsVersionsOffsetsEffectsAndCleaning(DatabaseServer server) throws Exception {
        Event old = event("k", 1);
        Event effect = event("k", 2);
        try (Connection db = connect(server)) {
            assertTrue(inbox.once(db, old));
            db.rollback();
            assertEquals(List.of(true, false, true),
                    List.of(inbox.once(db, old), inbox.once(db, old), inbox.once(db, event("k", 9))));
            assertEquals(List.of(true, false, false, true, true), List.of(inbox.newer(db, "k", 2),
                    inbox.newer(db, "k", 2), inbox.newer(db, "k", 1), inbox.newer(db, "k", 3),
                    inbox.newer(db, "k ", 1)));
            assertEquals(List.of(0L, true, false, true, true, 7L), List.of(inbox.position(db, "p"),
                    inbox.advance(db, "p", 0, 5), inbox.advance(db, "p", 0, 6), inbox.advance(db, "p", 5, 5),
                    inbox.advance(db, "p", 5, 7), inbox.position(db, "p")));
            assertEquals(Effect.NEW, inbox.beginEffect(db, effect));
            assertEquals(0, inbox.clean(db, ChronoUnit.FOREVER.getDuration()));
            assertEquals(1, inbox.clean(db, Duration.ofSeconds(1)));
            assertEquals(Effect.INTERRUPTED, inbox.beginEffect(db, effect));
            inbox.finishEffect(db, effect);
            assertEquals(Effect.FINISHED, inbox.beginEffect(db, effect));
            assertEquals(new Inbox.Counts(7, 5), inbox.counts());
            String line = "verdict_inbox_repeated_total{consumer=\"" + consumer + "\"} 10\n";
            assertTrue(Inbox.metrics(List.of(inbox, inbox)).endsWith(line));
            db.setAutoCommit(true);
            fails("auto-commit", () -> inbox.once(db, old));
            fails("verdict-id", () -> Event.read(Map.of(), null));
        }
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void aRefusalIsUndoneAndWaitsForAnOperator(DatabaseServer server) throws Exception {
        try (Connection db = connect(server)) {
            for (Order order : Order.values()) {
                refused = "1";
                Event first = event(order.name(), 1);
                assertEquals(Applied.PARKED, inbox.apply(db, first, order, this::handle));
                assertEquals(Applied.BEFORE, inbox.apply(db, first, order, this::handle));
                inbox.apply(db, event(order.name(), 2), order, this::handle);
                assertEquals(0, release(server, db, "redrive", order.name()));
                refused = "";
                assertEquals(0, inbox.applyReleased(db, this::handle));
                assertEquals(order == Order.ANY ? 1 : 2, release(server, db, "redrive", order.name()));
            }
            assertEquals(Applied.PARKED, inbox.apply(db, event("VERSION", 5), Order.VERSION, this::handle));
            assertEquals(1, release(server, db, "skip", "VERSION"));
            assertEquals("21" + "12" + "125", seen(db));
        }
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void newEventsOfARestoredProducerAreParkedUntilARedrive(DatabaseServer server) throws Exception {
        try (Connection db = connect(server)) {
            // At 98 the new primary's clock is behind.
            for (int restoredAt : List.of(200, 98)) {
                String key = "k" + restoredAt;
                List<Event> lost = writtenFrom(102, key, 3, 4);
                List<Event> added = writtenFrom(restoredAt, key, 3, 4, 5);
                assertApplied(db, Applied.NOW, writtenFrom(1, key, 1, 2));
                assertApplied(db, Applied.NOW, lost);
                assertApplied(db, Applied.PARKED, added);
                assertApplied(db, Applied.BEFORE, lost);
                assertApplied(db, Applied.BEFORE, added);
                assertEquals(3, release(server, db, "redrive", key));
                assertApplied(db, Applied.BEFORE, lost);
                assertApplied(db, Applied.BEFORE, added);
            }
            assertEquals("1234345".repeat(2), seen(db));
        }
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void eventsWithoutVersionRecordsStayRepeatsAndHideNoNewEvent(DatabaseServer server) throws Exception {
        // The transaction of version 4 began before that of version 2.
        List<Event> old = Stream.of(writtenFrom(3, "k", 1, 2), writtenFrom(1, "k", 3, 4))
                .flatMap(List::stream).toList();
        List<Event> added = writtenFrom(1000, "k", 2, 3);
        try (Connection db = connect(server)) {
            // This leaves no version record, as release 0.1.5 did.
            inbox.newer(db, "k", 2);
            assertApplied(db, Applied.NOW, old.subList(2, 4));
            assertEquals(1, inbox.clean(db, Duration.ofMillis(1)));
            assertApplied(db, Applied.BEFORE, old);
            assertApplied(db, Applied.PARKED, added);
            assertApplied(db, Applied.BEFORE, old);
            assertEquals(1, release(server, db, "skip", "k"));
            assertApplied(db, Applied.BEFORE, added);
        }
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void ofTwoEarlyEventsWithOneVersionNoneIsLost(DatabaseServer server) throws Exception {
        try (Connection db = connect(server)) {
            assertApplied(db, Applied.PARKED, writtenFrom(2, "k", 2, 2, 3));
            // As release 0.1.5 has parked them.
            new Statements(db).execute("UPDATE verdict_inbox_parked SET reason = 'early' WHERE consumer = ?", consumer);
            assertApplied(db, Applied.NOW, writtenFrom(1, "k", 1));
            assertEquals("12", seen(db));
            assertEquals(2, release(server, db, "redrive", "k"));
            assertEquals("1223", seen(db));
        }
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void theStateThatWasWrittenLastWins(DatabaseServer server) throws Exception {
        List<Event> old = writtenFrom(100, "k", 1, 2, 3, 4);
        List<Event> added = writtenFrom(110, "k", 3, 4);
        List<Event> applied = new ArrayList<>();
        try (Connection db = connect(server)) {
            for (Event event : List.of(old.get(0), old.get(2), old.get(1), old.get(3), added.get(0), old.get(2),
                    old.get(3), added.get(0), added.get(1))) {
                if (inbox.newerEvent(db, event)) {
                    applied.add(event);
                }
            }
        }
        assertEquals(List.of(old.get(0), old.get(2), old.get(3), added.get(0), added.get(1)), applied);
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void allSdksWriteTheSameVersionRecord(DatabaseServer server) throws Exception {
        try (Connection db = connect(server)) {
            assertApplied(db, Applied.NOW, List.of(event(new UUID(0, 0), "trip 7", 1, 1)));
            assertEquals(List.of("043dcc104586063800000000000000112c93"), new Statements(db)
                    .query("SELECT id FROM verdict_inbox WHERE consumer = ?", row -> row.getString(1), consumer));
        }
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void aCaughtErrorOfAHandlerLeavesNothingAndVersion0IsParked(DatabaseServer server) throws Exception {
        try (Connection db = connect(server)) {
            for (Inbox.Order order : Inbox.Order.values()) {
                Event event = event(order.name(), 1);
                fails("on purpose", () -> inbox.apply(db, event, order, (same, due) -> {
                    handle(same, due);
                    throw new IllegalStateException("on purpose");
                }));
                db.commit();
                assertEquals(Inbox.Applied.NOW, inbox.apply(db, event, order, this::handle));
            }
            assertEquals(Inbox.Applied.PARKED, inbox.apply(db, event("new", 0), Inbox.Order.VERSION, this::handle));
            assertEquals("111", seen(db));
        }
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void aHandlerThatCommitsBlocksItsEvent(DatabaseServer server) throws Exception {
        try (Connection db = connect(server)) {
            for (Order order : Order.values()) {
                Event event = event(order.name(), 1);
                fails("has failed", () -> inbox.apply(db, event, order, (same, each) -> same.commit()));
                db.rollback();
                fails("is blocked", () -> inbox.apply(db, event, order, this::handle));
            }
            inbox.apply(db, event("parked", 2), Order.VERSION, this::handle);
            fails("has failed", () -> inbox.apply(db, event("parked", 1), Order.VERSION, (same, each) -> {
                if (each.version().orElseThrow() == 2) {
                    same.commit();
                }
            }));
            db.rollback();
            assertEquals(0, release(server, db, "redrive", "parked"));
            assertEquals("", seen(db));
        }
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void threeConsumersApplyShuffledCopiesInOrder(DatabaseServer server) throws Exception {
        List<Event> events = Stream.iterate(1, n -> n + 1).limit(9).map(n -> event("k", n)).toList();
        List<Callable<Void>> consumers = Stream.of(1, 2, 3).<Callable<Void>>map(seed -> () -> {
            List<Event> copies = new ArrayList<>(events);
            Collections.shuffle(copies, new Random(seed));
            try (Connection db = connect(server)) {
                for (Event event : copies) {
                    inbox.apply(db, event, Order.VERSION, this::handle);
                    db.commit();
                }
            }
            return null;
        }).toList();
        ExecutorService threads = Executors.newCachedThreadPool();
        try (Connection db = connect(server)) {
            for (Future<Void> each : threads.invokeAll(consumers)) {
                each.get();
            }
            assertEquals("123456789", seen(db));
        } finally {
            threads.shutdown();
        }
    }
}
