package dev.verdict.jta;

import static dev.verdict.jta.RestoredNode.FROZEN;
import static dev.verdict.jta.RestoredNode.INTERRUPTED;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.AbortedException;
import dev.verdict.Hold;
import dev.verdict.Result;
import dev.verdict.Saga;
import dev.verdict.Transaction;
import dev.verdict.Verdict;
import dev.verdict.Xids;
import dev.verdict.jta.internal.db.DatabaseChecks;
import dev.verdict.servers.DatabaseServer;
import dev.verdict.v1.CommitRequest;
import dev.verdict.v1.Vote;
import jakarta.transaction.RollbackException;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.UUID;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** The client and the transaction manager after a restore of the cluster. */
@Timeout(120)
class RestoreTest {
    private RestoredNode node;
    private Verdict client;

    @BeforeEach
    void start() throws IOException {
        node = new RestoredNode();
        client = Verdict.builder().ignoreEnvironment().nodes(node.address()).build();
        // The first call of a JVM may time out, and would count as an attempt.
        client.clusterId();
    }

    @AfterEach
    void stop() {
        client.close();
        node.close();
    }

    private static void assertNotRun(Result result) {
        assertTrue(result.isAborted() && result.reason().getRetryable(), result::toString);
        assertEquals("FROZEN", result.reason().getCode());
    }

    @Test
    void beginStartsOverButOnlyOnce() {
        String header = node.header;
        node.header = node.frozenBeforeMs + ",1";
        assertNotRun(assertThrows(AbortedException.class, () -> client.beginOnce("order")).result());
        node.header = header;
        UUID xid = client.beginOnce("order").commit().xid();
        assertEquals(List.of(false, false, false, true, true), node.xids.stream().map(xid::equals).toList());
    }

    @Test
    void onlyASagaWithAKeyStartsOver() {
        String header = node.header;
        node.header = node.frozenBeforeMs + ",1";
        Saga saga = client.saga();
        assertNotRun(saga.run());
        assertThrows(AbortedException.class, saga::start);
        node.header = header;
        client.saga("order").timeLimit(Duration.ofHours(2)).run().requireCommitted();
        assertEquals(3, node.xids.size());
    }

    @Test
    void theDateAdvancesAtHalfSpeed() throws InterruptedException {
        long since = System.nanoTime();
        client.beginOnce("order");
        for (String bad : List.of("9", "1,2,3", "1,-2", "x,9000", "1," + "9".repeat(15))) {
            node.header = bad;
            client.transaction().commit();
        }
        Thread.sleep(1000);
        long advanceMs = Xids.timeMillis(new Hold(client).xid()) - node.frozenBeforeMs;
        assertTrue(advanceMs >= 499 && advanceMs <= (System.nanoTime() - since) / 2_000_000 + 1, advanceMs + " ms");
    }

    @Test
    void aRefusedConnectionIsNoAttempt() throws IOException {
        try (Socket closed = new Socket()) {
            closed.bind(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0));
            // Each client begins at a random node, and has no date from the others.
            for (int i = 0; i < 10; i++) {
                try (Verdict other = Verdict.builder().ignoreEnvironment()
                        .nodes("127.0.0.1:" + closed.getLocalPort(), node.address()).build()) {
                    assertNotRun(assertThrows(AbortedException.class, other.transaction()::commit).result());
                }
            }
        }
    }

    @Test
    void anXidFromAfterTheLossHasNotRunDespiteASilentNode() {
        node.header = node.frozenBeforeMs + "," + (node.frozenBeforeMs + 60_000);
        node.errors.add(INTERRUPTED);
        assertThrows(AbortedException.class, client.transaction()::commit);
    }

    @Test
    void theTextOfAnErrorDoesNotFreezeAnXid() {
        node.frozenBeforeMs = 0;
        node.errors.add(INTERRUPTED);
        client.transaction().commit();
        assertEquals(2, node.xids.size());
    }

    @Test
    void workThatMayHaveRunIsRepeated() {
        node.frozenBeforeMs = 0;
        Transaction lost = client.transaction();
        Transaction unoffered = client.transaction();
        // An xid that was read is not replaced.
        List.of(lost, unoffered).forEach(Transaction::xid);
        for (Transaction each : List.of(client.beginOnce("order"), client.transaction(), lost)) {
            node.errors.addAll(each == lost ? List.of(INTERRUPTED, FROZEN) : List.of(FROZEN));
            each.commit();
        }
        node.errors.add(FROZEN);
        assertFalse(new Result(client.rollback(Xids.next(), "another client has made it")).isAborted());
        node.header = "";
        node.errors.add(FROZEN);
        unoffered.commit();
    }

    @Test
    void aLongTransactionBeginsWithANewXid() throws Exception {
        try (VerdictTransactionManager manager = VerdictTransactionManager.builder(client).build()) {
            manager.setTransactionTimeout(3600);
            manager.begin();
            assertEquals(1, node.xids.indexOf((UUID) manager.synchronizationRegistry().getTransactionKey()));
            manager.commit();
        }
    }

    private static void check(DatabaseServer server, String setting) throws SQLException {
        try (Connection db = DriverManager.getConnection(server.jdbcUrl())) {
            db.createStatement().execute("SET " + setting);
            new DatabaseChecks("bank", db.createStatement()).checkPostgres();
        }
    }

    @Test
    void durableStorageReplacesTwoSettings() throws Exception {
        try (DatabaseServer server = DatabaseServer.postgres("fsync=off", "full_page_writes=off")) {
            assertTrue(assertThrows(SQLException.class, () -> check(server, "neon.timeline_id = ''"))
                    .getMessage().contains("verdict.durable_storage"));
            check(server, "verdict.durable_storage = on");
            check(server, "neon.timeline_id = '4b45'");
            assertTrue(assertThrows(SQLException.class,
                    () -> check(server, "verdict.durable_storage = on; SET synchronous_commit = off"))
                    .getMessage().contains("synchronous_commit is off"));
        }
    }

    @Test
    void aFrozenCommitRollsItsBranchesInAuroraBack() throws Exception {
        try (DatabaseServer server = DatabaseServer.postgres("fsync=off");
                VerdictTransactionManager manager = VerdictTransactionManager.builder(client).build()) {
            server.sql(Files.readString(Path.of("../../python/tests/aurora.sql")));
            // A probe would teach the client the date.
            List<DataSource> pools = List.of(
                    VerdictDataSource.builder(manager, "a", server.xaDataSource()).probe(false).build(),
                    VerdictDataSource.builder(manager, "b", server.xaDataSource()).probe(false).build());
            manager.begin();
            for (int id = 1; id <= 2; id++) {
                try (Connection db = pools.get(id - 1).getConnection()) {
                    db.createStatement().execute("UPDATE account SET balance = 5 WHERE id = " + id);
                }
            }
            assertTrue(assertThrows(RollbackException.class, manager::commit).getMessage().contains("run it again"));
            assertEquals(0, server.countPrepared());
            assertEquals(200, server.balance(1) + server.balance(2));
            CommitRequest sent = node.lastCommit;
            assertEquals(Vote.PREPARED, sent.getBranches(0).getVote());
            assertTrue(sent.getBranches(0).getPayload().toStringUtf8().matches("\\d+@-?\\d+/1"), sent::toString);
        }
    }
}
