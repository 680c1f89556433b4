package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.mysql.cj.jdbc.MysqlXADataSource;
import dev.verdict.Verdict;
import dev.verdict.servers.Await;
import dev.verdict.testing.TestCluster;
import dev.verdict.v1.Outcome;
import jakarta.transaction.HeuristicMixedException;
import jakarta.transaction.RollbackException;
import jakarta.transaction.Status;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.SQLTransactionRollbackException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;
import javax.sql.XADataSource;
import org.junit.jupiter.api.MethodOrderer;
import org.junit.jupiter.api.Order;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestMethodOrder;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.mariadb.jdbc.MariaDbDataSource;
import org.postgresql.PGConnection;
import org.postgresql.copy.CopyOut;
import org.postgresql.core.BaseConnection;
import org.postgresql.xa.PGXADataSource;

/** Named branches, the victims of deadlocks, and retries. */
@TestMethodOrder(MethodOrderer.OrderAnnotation.class)
class DeadlocksTest extends ServersBase {
    private static final String OWN_NAME = "PostgreSQL JDBC Driver";
    private static final String NAME = "SELECT current_setting('application_name')";

    private static String lock() {
        return "SELECT 1 FROM account WHERE id = " + account + " FOR UPDATE";
    }

    private static String rowOf(UUID xid) {
        return "SELECT connection_id FROM verdict_branches WHERE HEX(gtrid) LIKE '%"
                + xid.toString().replace("-", "") + "'";
    }

    private static void assertHas(String part, String text) {
        assertTrue(text.contains(part), text);
    }

    private static void printTime(String what, long start) {
        System.out.println("took " + (System.nanoTime() - start) / 1_000_000 + " ms: " + what);
    }

    /** Holds the account's lock until it is closed. */
    private static Connection block(String database) throws SQLException {
        Connection blocker = DriverManager.getConnection(SERVERS.get(database).jdbcUrl());
        blocker.setAutoCommit(false);
        blocker.createStatement().execute(lock());
        return blocker;
    }

    /** Moves 1 in an older transaction, which takes its second lock when the latch opens. */
    private static Future<UUID> startRival(String from, String to, CountDownLatch go) throws Exception {
        CountDownLatch hasLock = new CountDownLatch(1);
        Future<UUID> rival = manager.workers.submit(() -> manager.retrying(1, () -> {
            UUID xid = begin();
            add(from, -1);
            Thread.sleep(5);
            hasLock.countDown();
            go.await();
            add(to, 1);
            manager.commit();
            return xid;
        }));
        hasLock.await();
        return rival;
    }

    private static void withManager(boolean names, XADataSource bank, Scripted.Step test) throws Exception {
        VerdictTransactionManager shared = manager;
        Map<String, DataSource> pools = Map.copyOf(POOLS);
        try (VerdictTransactionManager own = VerdictTransactionManager.builder(client).nameBranches(names).build()) {
            manager = own;
            POOLS.put("bank", VerdictDataSource.builder(own, "bank", bank).probe(false).build());
            POOLS.put("maria",
                    VerdictDataSource.builder(own, "maria", SERVERS.get("maria").xaDataSource()).probe(false).build());
            test.run();
        } finally {
            manager = shared;
            POOLS.putAll(pools);
        }
    }

    private static XADataSource postgres(String url) {
        PGXADataSource source = new PGXADataSource();
        source.setUrl(url);
        return source;
    }

    @ParameterizedTest
    @CsvSource({"bank, maria", "maria, mysql", "mysql, bank"})
    void youngerTransactionOfACycleLoses(String first, String second) throws Exception {
        CountDownLatch go = new CountDownLatch(1);
        Future<UUID> rival = startRival(second, first, go);
        begin();
        add(first, -10);
        go.countDown();
        long start = System.nanoTime();
        SQLException error = assertThrows(SQLTransactionRollbackException.class, () -> add(second, 10));
        printTime("a cycle of " + first + " and " + second, start);
        assertEquals("40001", error.getSQLState());
        assertTrue(error.getCause() instanceof SQLException);
        assertEquals(Status.STATUS_MARKED_ROLLBACK, manager.getStatus());
        manager.rollback();
        assertHas("deadlock: it waited in " + second + " for transaction " + rival.get(), error.getMessage());
        assertBalance(101, first);
        assertBalance(99, second);
    }

    @Test
    void cycleEndsBehindPgBouncer(@TempDir Path folder) throws Exception {
        int port = TestCluster.freePort();
        Path config = Files.writeString(folder.resolve("pgbouncer.ini"), """
                [databases]
                postgres = host=127.0.0.1 port=%d user=postgres
                [pgbouncer]
                listen_addr = 127.0.0.1
                listen_port = %d
                unix_socket_dir =
                auth_type = any
                pool_mode = transaction
                ignore_startup_parameters = extra_float_digits
                """.formatted(SERVERS.get("bank").port(), port)
                + (System.getProperty("user.name").equals("root") ? "user = nobody\n" : ""));
        String url = "jdbc:postgresql://127.0.0.1:" + port + "/postgres?user=postgres&prepareThreshold=0";
        Process bouncer = new ProcessBuilder("/usr/sbin/pgbouncer", "-q", config.toString()).start();
        try {
            Await.until("PgBouncer has started", () -> {
                DriverManager.getConnection(url).close();
                return true;
            });
            withManager(true, postgres(url), () -> {
                youngerTransactionOfACycleLoses("maria", "bank");
                assertEquals(OWN_NAME, sql("bank", NAME));
            });
        } finally {
            bouncer.destroyForcibly();
        }
    }

    /** On the driver's own connection, the manager does not see the error. */
    @ParameterizedTest
    @ValueSource(booleans = {false, true})
    void onlyWriterThatSwallowsItsCancelDoesNotCommit(boolean isUnseen) throws Exception {
        CountDownLatch go = new CountDownLatch(1);
        String advisory = "SELECT pg_advisory_xact_lock(1)";
        withManager(true, SERVERS.get("bank").xaDataSource(), () -> {
            Future<?> rival = manager.workers.submit(() -> {
                begin();
                add("maria", 1);
                go.await();
                sql("bank", advisory);
                manager.commit();
                return null;
            });
            Await.until("the rival has its lock", () -> !SERVERS.get("maria").isUnlocked(account));
            begin();
            sql("bank", advisory);
            sql("maria", "INSERT INTO account (id, balance) VALUES (-1, 0)");
            Connection handle = POOLS.get("maria").getConnection();
            Connection shop = isUnseen ? handle.unwrap(org.mariadb.jdbc.Connection.class) : handle;
            go.countDown();
            assertThrows(SQLException.class, () -> shop.createStatement().execute(addition(10)));
            assertHas("deadlock", assertThrows(RollbackException.class, manager::commit).getMessage());
            rival.get();
        });
        assertEquals(List.of(), SERVERS.get("maria").sql("SELECT 1 FROM account WHERE id = -1"));
        assertBalance(101, "maria");
    }

    private static String call(Callable<?> work) throws Exception {
        OutgoingCall call = OutgoingCall.begin(manager, "shop").orElseThrow();
        return call.end(manager.workers.submit(() -> {
            IncomingCall incoming = IncomingCall.join(manager, name -> List.of(call.headers().get(name)));
            try {
                work.call();
            } catch (SQLException error) {
                incoming.setRollbackOnly(error.getMessage());
            }
            return incoming.prepare();
        }).get()).orElse("");
    }

    @ParameterizedTest
    @CsvSource({"bank, true", "maria, true", "mysql, true", "bank, false"})
    void callThatWaitsForItsOwnOtherBranchFails(String database, boolean isPrepared) throws Exception {
        manager.setTransactionTimeout(20);
        begin();
        Callable<String> write = () -> sql(database, addition(1));
        if (isPrepared) {
            assertEquals("", call(write));
        } else {
            write.call();
        }
        long start = System.nanoTime();
        assertHas("its own other branch", call(write));
        printTime("its own branch in " + database, start);
        assertHas("its own other branch", assertThrows(RollbackException.class, manager::commit).getMessage());
        Await.until("the service has rolled back",
                () -> manager.activeTransactions() == 0 && SERVERS.get(database).countPrepared() == 0);
        assertBalance(100, database);
    }

    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void lookUpOfAServiceWritesNoRow(String shop) throws Exception {
        UUID xid = begin();
        assertEquals("", call(() -> sql(shop, "SELECT balance FROM account")));
        manager.commit();
        assertEquals(List.of(), SERVERS.get(shop).sql(rowOf(xid)));
    }

    /** Locks a row in each database, with a timeout of 3 s. */
    static final class Frozen {
        public static void main(String[] arguments) throws Exception {
            manager = VerdictTransactionManager
                    .builder(Verdict.builder().ignoreEnvironment().nodes(arguments[0]).build()).build();
            MysqlXADataSource mysql = new MysqlXADataSource();
            mysql.setUrl(arguments[4]);
            for (Map.Entry<String, XADataSource> each : Map.of("bank", postgres(arguments[2]),
                    "maria", new MariaDbDataSource(arguments[3]), "mysql", mysql).entrySet()) {
                POOLS.put(each.getKey(),
                        VerdictDataSource.builder(manager, each.getKey(), each.getValue()).probe(false).build());
            }
            // The first round loads the classes.
            for (int seconds : List.of(60, 3)) {
                if (manager.getTransaction() != null) {
                    manager.rollback();
                }
                manager.setTransactionTimeout(seconds);
                begin();
                for (String database : POOLS.keySet()) {
                    sql(database, arguments[1]);
                }
            }
            System.out.println("locked " + manager.current().xid);
            System.in.read();
        }
    }

    @Test
    void timeoutFreesTheLocksOfAFrozenJvm() throws Exception {
        List<String> command = new ArrayList<>(List.of(System.getProperty("java.home") + "/bin/java",
                "-XX:TieredStopAtLevel=1", "-cp", System.getProperty("java.class.path"), Frozen.class.getName(),
                String.join(",", cluster.nodes()), addition(1)));
        SERVERS.values().forEach(server -> command.add(server.jdbcUrl()));
        Process jvm = new ProcessBuilder(command).redirectError(ProcessBuilder.Redirect.INHERIT).start();
        try {
            String line = jvm.inputReader().lines().filter(each -> each.startsWith("locked")).findFirst().orElseThrow();
            assertEquals(0, new ProcessBuilder("kill", "-s", "STOP", Long.toString(jvm.pid())).start().waitFor());
            long start = System.nanoTime();
            assertFalse(SERVERS.get("bank").isUnlocked(account));
            for (String database : SERVERS.keySet()) {
                Await.until(database + " is unlocked", () -> SERVERS.get(database).isUnlocked(account));
                assertBalance(100, database);
            }
            printTime("a frozen JVM with a timeout of 3 s", start);
            assertEquals(Outcome.OUTCOME_UNSPECIFIED, client.get(UUID.fromString(line.split(" ")[1])).getOutcome());
        } finally {
            jvm.destroyForcibly();
        }
    }

    @ParameterizedTest
    @CsvSource({"maria, bank, it waited in bank for session", "bank, maria, it waited in maria for session",
        "bank, mysql, it waited in mysql for session", ", bank, a statement was running in bank"})
    void timeoutNamesTheDatabaseAndTheBlocker(String other, String blocked, String expected) throws Exception {
        Connection blocker = block(blocked);
        try (blocker) {
            manager.setTransactionTimeout(4);
            begin();
            if (other != null) {
                add(other, 1);
            }
            assertHas("timed out after 4000 ms: " + expected,
                    assertThrows(SQLException.class, () -> add(blocked, 1)).getMessage());
            assertHas(expected, assertThrows(RollbackException.class, manager::commit).getMessage());
        }
    }

    @Test
    void operatorsCancelEndsAnIdleTransaction() throws Exception {
        UUID xid = begin();
        for (String database : SERVERS.keySet()) {
            add(database, 1);
        }
        Await.until("the cluster accepts the cancel", () -> {
            cluster.run("tx", "cancel", xid.toString());
            return client.get(xid).getOutcome() == Outcome.ABORTED;
        });
        for (String database : SERVERS.keySet()) {
            Await.until(database + " is unlocked", () -> SERVERS.get(database).isUnlocked(account));
        }
        assertEquals(client.get(xid).getReason().getText(),
                assertThrows(SQLTransactionRollbackException.class, () -> add("mysql", 1)).getMessage());
        assertThrows(RollbackException.class, manager::commit);
    }

    @Test
    void withoutNamesACycleLastsUntilTheTimeout() throws Exception {
        withManager(false, SERVERS.get("bank").xaDataSource(), () -> {
            CountDownLatch go = new CountDownLatch(1);
            Future<UUID> rival = startRival("maria", "bank", go);
            manager.setTransactionTimeout(3);
            UUID xid = begin();
            add("bank", -10);
            assertNull(sql("maria", rowOf(xid)));
            assertEquals(OWN_NAME, sql("bank", NAME));
            go.countDown();
            assertThrows(SQLException.class, () -> {
                add("maria", 10);
                add("maria", 0);
            });
            assertHas("timed out", assertThrows(RollbackException.class, manager::commit).getMessage());
            rival.get();
        });
    }

    @Test
    void retryCommitsEachTransferOnce() throws Exception {
        CountDownLatch go = new CountDownLatch(1);
        Future<UUID> rival = startRival("maria", "bank", go);
        AtomicInteger attempts = new AtomicInteger();
        assertEquals("moved", manager.retrying(() -> {
            if (attempts.incrementAndGet() > 1) {
                rival.get();
            }
            begin();
            add("bank", -10);
            go.countDown();
            add("maria", 10);
            manager.commit();
            return "moved";
        }));
        assertEquals(2, attempts.get());
        assertBalance(91, "bank");
        assertBalance(109, "maria");
    }

    private static int countAttempts(Class<? extends Exception> expected, Scripted.Step work) {
        AtomicInteger attempts = new AtomicInteger();
        assertThrows(expected, () -> manager.retrying(3, () -> {
            attempts.incrementAndGet();
            begin();
            work.run();
            return null;
        }));
        assertNull(manager.getTransaction());
        return attempts.get();
    }

    @ParameterizedTest
    @ValueSource(strings = {"bank", "maria", "mysql"})
    void conflictIsRepeatedUpToTheLimit(String database) throws Exception {
        try (Connection blocker = block(database)) {
            assertEquals(3, countAttempts(SQLException.class, () -> sql(database, lock() + " NOWAIT")));
            blocker.rollback();
        }
    }

    @Test
    void otherErrorsAndCommittedWorkAreNotRepeated() {
        assertThrows(IllegalArgumentException.class, () -> manager.retrying(0, () -> null));
        assertEquals(1, countAttempts(SQLException.class, () -> add("bank", -1000)));
        assertEquals(1, countAttempts(IllegalStateException.class, () -> add("bank", 1)));
        assertEquals(1, countAttempts(SQLException.class, () -> {
            manager.commit();
            begin();
            throw new SQLException("a conflict after a commit", "40001");
        }));
        assertEquals(1, countAttempts(HeuristicMixedException.class, () -> {
            add("bank", 1);
            POOLS.get("bank").getConnection().unwrap(BaseConnection.class).execSQLUpdate("COMMIT");
            manager.commit();
        }));
    }

    @Test
    void readsBeforeAConflictAreRepeatedAndWritesAreNamed() {
        for (boolean isReadOnly : List.of(true, false)) {
            AtomicInteger attempts = new AtomicInteger();
            SQLException error = assertThrows(SQLException.class, () -> manager.retrying(3, () -> {
                attempts.incrementAndGet();
                begin();
                manager.configureConnections(Connection.TRANSACTION_NONE, isReadOnly);
                sql("bank", isReadOnly ? "SELECT 1" : addition(1));
                manager.commit();
                begin();
                throw new SQLException("a conflict", "40001");
            }));
            assertEquals(isReadOnly ? 3 : 1, attempts.get());
            assertEquals(!isReadOnly, List.of(error.getSuppressed()).toString().contains("was not repeated"));
        }
    }

    /** The server reports 25P03 and closes the connection. */
    @ParameterizedTest
    @ValueSource(booleans = {false, true})
    void idleTimeoutOfPostgresIsRepeated(boolean endsAtCommit) throws Exception {
        AtomicInteger attempts = new AtomicInteger();
        manager.retryingWithoutResult(() -> {
            begin();
            add("bank", -1);
            add("maria", 1);
            if (attempts.incrementAndGet() == 1) {
                sql("bank", "SET LOCAL idle_in_transaction_session_timeout = 50");
                Await.until("the session has ended", () -> SERVERS.get("bank").isUnlocked(account));
            }
            if (!endsAtCommit) {
                add("bank", 0);
            }
            manager.commit();
        });
        assertEquals(2, attempts.get());
        assertBalance(99, "bank");
        assertBalance(101, "maria");
    }

    @Test
    void totalTimeoutEndsAWaitAndTheAttempts() throws Exception {
        AtomicInteger attempts = new AtomicInteger();
        try (Connection blocker = block("bank")) {
            for (String ending : List.of("", " NOWAIT")) {
                long start = System.nanoTime();
                assertThrows(SQLException.class, () -> manager.retrying(1_000_000, Duration.ofSeconds(1), () -> {
                    attempts.incrementAndGet();
                    begin();
                    return sql("bank", lock() + ending);
                }));
                assertTrue(System.nanoTime() - start < Duration.ofSeconds(30).toNanos());
            }
            blocker.rollback();
        }
        assertTrue(attempts.get() > 2);
        assertThrows(IllegalArgumentException.class, () -> manager.retrying(1, Duration.ZERO, () -> null));
    }

    @ParameterizedTest
    @ValueSource(strings = {"payments-7d9f8b6c5d-x2x4z-with-a-long-name-of-a-pod", "%C3%A4%C3%B6%C3%BC-payments"})
    void cycleEndsWithAnyApplicationName(String name) throws Exception {
        withManager(true, postgres(SERVERS.get("bank").jdbcUrl() + "&ApplicationName=" + name), () -> {
            String own = sql("bank", NAME);
            youngerTransactionOfACycleLoses("bank", "maria");
            assertEquals(own, sql("bank", NAME));
        });
    }

    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void namesComeWithTheSecondBranchAndOutlastASavepoint(String shop) throws Exception {
        UUID xid = begin();
        add(shop, 1);
        Connection handle = POOLS.get(shop).getConnection();
        Savepoint savepoint = handle.setSavepoint();
        Connection bank = POOLS.get("bank").getConnection();
        assertNull(sql(shop, rowOf(xid)));
        bank.setTransactionIsolation(Connection.TRANSACTION_REPEATABLE_READ);
        sql(shop, "SELECT SQL_CALC_FOUND_ROWS id FROM account WHERE id BETWEEN 1 AND 7 LIMIT 1");
        sql("bank", "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE");
        assertEquals("7", sql(shop, "SELECT FOUND_ROWS()"));
        add("bank", 1);
        assertTrue(sql("bank", NAME).matches(OWN_NAME + " v:.{24}:[3-6]\\d"));
        handle.rollback(savepoint);
        long seconds = (Long.parseLong(sql(shop, rowOf(xid))) ^ 1L << 62) >> 40;
        assertTrue(30 < seconds && seconds <= 60, seconds + " s");
        handle.rollback(savepoint);
        manager.commit();
        assertEquals(1, SERVERS.get(shop).sql(rowOf(xid)).size());
        assertEquals(OWN_NAME, sql("bank", NAME));
    }

    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void namesLeaveStreamsAlone(String shop) throws Exception {
        UUID xid = begin();
        try (Statement query = POOLS.get(shop).getConnection().createStatement()) {
            query.setFetchSize(shop.equals("mysql") ? Integer.MIN_VALUE : 1);
            for (ResultSet rows = query.executeQuery("SELECT id FROM account LIMIT 5"); rows.next();) {
                add("bank", 1);
            }
        }
        assertNotNull(sql(shop, rowOf(xid)));
        sql(shop, "SAVEPOINT unused");
        manager.commit();
        assertBalance(105, "bank");

        begin();
        CopyOut copy = POOLS.get("bank").getConnection().unwrap(PGConnection.class).getCopyAPI()
                .copyOut("COPY (SELECT generate_series(1, 5)) TO STDOUT");
        while (copy.readFromCopy() != null) {
            add(shop, 1);
        }
        assertHas(" v:", sql("bank", NAME));
        manager.commit();
        assertBalance(105, shop);
    }

    @Test
    void readersStayReaders() throws Exception {
        withManager(true, postgres(SERVERS.get("bank").jdbcUrl() + "&ApplicationName=o%27b%5Cx"), () -> {
            UUID xid = begin();
            add("maria", 1);
            assertHas("o'b\\x v:", sql("bank", NAME));
            manager.commit();
            awaitCommitted(xid);

            xid = begin();
            add("bank", 1);
            POOLS.get("maria").getConnection().setReadOnly(true);
            assertNull(sql("maria", rowOf(xid)));
            manager.commit();
            awaitCommitted(xid);

            sql("maria", "SET SESSION TRANSACTION READ ONLY");
            xid = begin();
            add("bank", 1);
            assertNull(sql("maria", rowOf(xid)));
            manager.commit();
        });
        assertBalance(102, "bank");
    }

    @Test
    @Order(Integer.MAX_VALUE)
    void readersAndLoneBranchesCommitDuringAnOutage() throws Exception {
        for (int node = 1; node <= 3; node++) {
            cluster.kill(node);
        }
        begin();
        sql("bank", "SELECT 1");
        POOLS.get("maria").getConnection().setReadOnly(true);
        sql("maria", "SELECT SLEEP(0.05)");
        manager.commit();
        begin();
        add("maria", 1);
        manager.commit();
        assertBalance(101, "maria");
    }
}
