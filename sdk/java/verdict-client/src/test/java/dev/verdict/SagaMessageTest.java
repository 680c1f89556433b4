package dev.verdict;

import static dev.verdict.Support.awaitEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.servers.DatabaseServer;
import dev.verdict.testing.TestCluster;
import dev.verdict.v1.State;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLTimeoutException;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CopyOnWriteArrayList;
import javax.sql.DataSource;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

class SagaMessageTest implements StepHandler {
    private final List<String> received = new CopyOnWriteArrayList<>();
    private Verdict verdict;
    private DataSource source;

    @Override
    public Payload run(Connection db, BranchCall step) {
        received.add(step.payload().text());
        return Payload.EMPTY;
    }

    @Override
    public void undo(Connection db, BranchCall step) {
        received.add("an undo");
    }

    @ParameterizedTest
    @ValueSource(booleans = {true, false})
    void messagesFollowTheirLocalTransaction(boolean isPostgres) throws Exception {
        try (DatabaseServer server = isPostgres ? DatabaseServer.postgres() : DatabaseServer.mariaDb();
                TestCluster cluster = TestCluster.start(1, "resources = { shop = 'stream', down = 'stream' }");
                Verdict client = Verdict.builder().ignoreEnvironment().nodes(cluster.nodes()).build()) {
            verdict = client;
            source = Schemas.newSchema(server);
            try (Attachment shop = client.attach(Map.of("shop", BranchTable.open(source, this)))) {
                shop.awaitAttached(Duration.ofSeconds(60));
                isSentOnceForItsKey();
                isDecidedWithoutSend();
                refusesWrongUse();
                SagaMessage message = verdict.message("two", "shop").to("down", "first").to("shop", "second");
                message.prepare();
                work(message, true);
                assertTrue(message.send());
                awaitEquals(List.of("order", "unsent", "second"), () -> received);
            }
        }
    }

    private void isSentOnceForItsKey() throws Exception {
        for (boolean commits : List.of(false, true)) {
            SagaMessage message = make("order");
            SagaMessage twin = make("order");
            UUID xid = message.prepare();
            assertEquals(xid, assertThrows(KeyInUseException.class, twin::prepare).existing().xid());
            assertFalse(twin.send());
            work(message, commits);
            assertEquals(List.of(commits, commits), List.of(message.send(), message.send()));
            assertEnds(xid, commits);
        }
        assertThrows(KeyInUseException.class, make("order")::prepare);
    }

    private void isDecidedWithoutSend() throws Exception {
        SagaMessage late = make("late").timeLimit(Duration.ofSeconds(1));
        SagaMessage unsent = make("unsent").timeLimit(Duration.ofSeconds(3));
        List<UUID> xids = List.of(late.prepare(), unsent.prepare());
        work(unsent, true);
        assertEnds(xids.get(0), false);
        assertEnds(xids.get(1), true);
        assertTrue(assertThrows(SQLException.class, () -> work(late, true)).getSQLState().startsWith("23"));
        Schemas.run(source, "DELETE FROM verdict_branch");
        assertThrows(SQLTimeoutException.class, () -> work(late, true));
    }

    private void refusesWrongUse() throws SQLException {
        SagaMessage message = make("wrong");
        assertThrows(IllegalStateException.class, () -> work(message, true));
        message.prepare();
        assertThrows(IllegalStateException.class, () -> message.to("shop", "more"));
        try (Connection autoCommit = source.getConnection()) {
            assertThrows(IllegalStateException.class, () -> message.record(autoCommit));
        }
        assertFalse(message.send());
    }

    private SagaMessage make(String key) {
        return verdict.message(key, "shop").to("shop", key);
    }

    private void work(SagaMessage message, boolean commits) throws SQLException {
        try (Connection db = source.getConnection()) {
            db.setAutoCommit(false);
            message.record(db);
            if (commits) {
                db.commit();
            } else {
                db.rollback();
            }
        }
    }

    private void assertEnds(UUID xid, boolean isSent) throws Exception {
        awaitEquals(State.ENDED, () -> verdict.status(xid).state());
        assertEquals(isSent, verdict.status(xid).isCommitted());
    }
}
