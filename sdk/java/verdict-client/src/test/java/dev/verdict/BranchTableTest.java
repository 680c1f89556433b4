package dev.verdict;

import static dev.verdict.Schemas.newSchema;
import static dev.verdict.Schemas.run;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.protobuf.ByteString;
import dev.verdict.servers.DatabaseServer;
import dev.verdict.testing.TestCluster;
import dev.verdict.v1.BranchId;
import dev.verdict.v1.OnePhaseRequest;
import dev.verdict.v1.OnePhaseResponse;
import dev.verdict.v1.PrepareRequest;
import dev.verdict.v1.PrepareResponse;
import dev.verdict.v1.SettleRequest;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.Stamp;
import dev.verdict.v1.StepContext;
import dev.verdict.v1.StepResult;
import dev.verdict.v1.Vote;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.FieldSource;

class BranchTableTest {
    private static final List<DatabaseServer> SERVERS = new ArrayList<>();
    private static final Stamp STAMP =
            Stamp.newBuilder().setCluster(Xids.toBytes(Xids.next())).setIncarnation(1).setTerm(1).build();

    private interface Action {
        void run(Connection db, BranchCall branch) throws Exception;
    }

    @BeforeAll
    static void start() throws Exception {
        SERVERS.add(DatabaseServer.postgres());
        SERVERS.add(DatabaseServer.mariaDb());
    }

    @AfterAll
    static void stop() throws IOException {
        for (DatabaseServer server : SERVERS) {
            server.close();
        }
    }

    /** A table whose reserve also does something else. */
    private static BranchTable open(DataSource source, Action action) throws SQLException {
        return BranchTable.open(source, new Work() {
            @Override
            public Reservation reserve(Connection db, BranchCall branch) throws Exception {
                Reservation reservation = super.reserve(db, branch);
                action.run(db, branch);
                return reservation;
            }
        });
    }

    private static PrepareRequest prepare(UUID xid, String payload) {
        return PrepareRequest.newBuilder().setStamp(STAMP).setBranch(Recorder.id(xid, -1))
                .setPayload(ByteString.copyFromUtf8(payload)).build();
    }

    private static SettleRequest settle(BranchId branch, long horizonMs) {
        return SettleRequest.newBuilder().setStamp(STAMP.toBuilder().setHorizonMs(horizonMs)).setBranch(branch).build();
    }

    private static ByteString list(Participant participant, String payload, long incarnation) throws Exception {
        OnePhaseResponse reply = participant.commitOnePhase(OnePhaseRequest.newBuilder().setFence(true)
                .setStamp(STAMP.toBuilder().setIncarnation(incarnation)).setPayload(ByteString.fromHex(payload))
                .setBranch(Recorder.id(UUID.fromString("00000000-0000-7000-8000-000000000000"), 1)).build());
        assertEquals(OnePhaseResponse.Conclusion.COMMITTED, reply.getConclusion());
        return reply.getResult();
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void recordsAreListed(DatabaseServer server) throws Exception {
        String format = "(" + (server.isPostgres() ? "'\\x" : "X'") + "%s', %s, %s, '', 0)";
        for (JsonObject vector : VectorsTest.vectors("record_listings")) {
            DataSource source = newSchema(server);
            boolean isTable = vector.get("participant").getAsString().equals("branch table");
            Participant participant =
                    isTable ? BranchTable.open(source, new Work()) : ExternalStep.open(source, new Provider());
            List<String> rows = new ArrayList<>();
            for (JsonElement each : vector.getAsJsonArray("rows")) {
                JsonArray row = each.getAsJsonArray();
                rows.add(0, format.formatted(row.get(0).getAsString().replace("-", ""), row.get(1), row.get(2)));
            }
            // These rows are not listed. After them, the first read ends between a step's record and the intentions.
            for (int i = 1; !isTable && i < Listing.MAX_LIMIT; i++) {
                rows.add(format.formatted("019b2dcd7c7a70008000000000000000", 0xFF00_0000L + i, 6));
            }
            run(source, "UPDATE verdict_horizon SET horizon_ms = " + vector.get("horizon_ms"));
            run(source, "INSERT INTO verdict_branch (xid, number, state, payload, keep_until_ms) VALUES "
                    + String.join(", ", rows));
            for (JsonElement page : vector.getAsJsonArray("pages")) {
                assertEquals(ByteString.fromHex(page.getAsJsonObject().get("result").getAsString()),
                        list(participant, page.getAsJsonObject().get("payload").getAsString(), 2), page::toString);
            }
            for (String bad : List.of("", "00".repeat(23), "00".repeat(20) + "07d1")) {
                assertThrows(IllegalArgumentException.class, () -> list(participant, bad, 2));
            }
            assertThrows(IllegalStateException.class, () -> list(participant, "00".repeat(22), 1));
        }
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void aResourceEndsNoBranchOfAnotherOneInItsTable(DatabaseServer server) throws Exception {
        DataSource source = newSchema(server);
        BranchTable table = BranchTable.open(source, new Work());
        PrepareRequest seat = prepare(Xids.next(), "7").toBuilder().setResource("seats").build();
        table.prepare(seat);
        SettleRequest foreign = settle(seat.getBranch(), 0).toBuilder().setResource("wallet").build();
        assertThrows(IllegalStateException.class, () -> table.commit(foreign));
        assertThrows(IllegalStateException.class, () -> table.rollback(foreign));
        assertEquals("reserved", run(source, "SELECT state FROM work"));
        table.commit(foreign.toBuilder().setResource("seats").build());
        assertEquals("confirmed", run(source, "SELECT state FROM work"));
    }

    @Test
    void durableStorageReplacesTwoSettings() throws Exception {
        try (DatabaseServer server = DatabaseServer.postgres("fsync=off", "full_page_writes=off")) {
            String url = server.jdbcUrl() + "&options=-c";
            assertTrue(assertThrows(SQLException.class, () -> Store.open(Schemas.source(server.jdbcUrl())))
                    .getMessage().contains("verdict.durable_storage"));
            Store.open(Schemas.source(url + "verdict.durable_storage=on"));
            Store.open(Schemas.source(url + "neon.timeline_id=4b45"));
            server.sql(Files.readString(Path.of("../../python/tests/aurora.sql")));
            Store.open(Schemas.source(server.jdbcUrl()));
            DataSource unsafe = Schemas.source(url + "synchronous_commit=off");
            assertTrue(assertThrows(SQLException.class, () -> Store.open(unsafe))
                    .getMessage().contains("synchronous_commit is off"));
        }
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void anExternalStepRepeatsALostCallBeforeItsUndoOrFence(DatabaseServer server) throws Exception {
        DataSource source = newSchema(server);
        Provider provider = new Provider();
        ExternalStep step = ExternalStep.open(source, provider);
        UUID xid = Xids.next();
        // Together they need two rows.
        StepResult.Builder earlier = StepResult.newBuilder().setValue(ByteString.copyFrom(new byte[40_000]));
        PrepareRequest charge = prepare(xid, "850").toBuilder().setBranch(Recorder.id(xid, 3)).setStep(StepContext
                .newBuilder().addResults(earlier.setNumber(1)).addResults(earlier.setNumber(2))).build();
        provider.losesReplies = true;
        assertThrows(IOException.class, () -> step.prepare(charge));
        assertEquals("2", run(source,
                "SELECT count(*) FROM verdict_branch WHERE state = 6 AND number IN (2147483651, 2164260867)"));
        OnePhaseRequest pivot = OnePhaseRequest.newBuilder().setStamp(STAMP).setBranch(Recorder.id(xid, 4))
                .setPayload(ByteString.copyFromUtf8("70")).setStep(StepContext.getDefaultInstance()).build();
        assertThrows(IOException.class, () -> step.commitOnePhase(pivot));

        provider.losesReplies = false;
        provider.requests.clear();
        ExternalStep restarted = ExternalStep.open(source, provider);
        PrepareRequest late = charge.toBuilder().setBranch(Recorder.id(xid, 5)).build();
        PrepareRequest declined = charge.toBuilder().setBranch(Recorder.id(xid, 6)).clearPayload().build();
        for (int repeat = 0; repeat < 2; repeat++) {
            assertEquals(Settlement.DONE, restarted.rollback(settle(charge.getBranch(), 0)).getSettlement());
            assertEquals("", restarted.rollback(settle(charge.getBranch(), 0)).getReason().getText());
            assertEquals(OnePhaseResponse.Conclusion.COMMITTED,
                    restarted.commitOnePhase(pivot.toBuilder().setFence(true).build()).getConclusion());
            assertEquals("VERDICT_NO_RECORD", restarted.rollback(settle(late.getBranch(), 0)).getReason().getText());
            assertEquals(Vote.REFUSED, restarted.prepare(late).getVote());
            assertEquals("DECLINED", restarted.prepare(declined).getReason().getSourceCode());
        }
        assertEquals(List.of("charge 850 as " + xid + "/3 after {1=40000 bytes, 2=40000 bytes}",
                "refund receipt for 850 as " + xid + "/3/undo", "charge 70 as " + xid + "/4 after {}", "declined"),
                provider.requests);
    }

    private static final class Provider implements ExternalHandler {
        final List<String> requests = new ArrayList<>();
        boolean losesReplies;

        @Override
        public Payload call(BranchCall step) throws IOException, Refusal {
            if (step.payload().isEmpty()) {
                requests.add("declined");
                throw new Refusal("no amount", "DECLINED");
            }
            requests.add("charge " + step.payload().text() + " as " + step.id() + " after " + step.results());
            if (losesReplies) {
                throw new IOException("the reply is lost");
            }
            return Payload.of("receipt for " + step.payload().text());
        }

        @Override
        public void undo(BranchCall step, String undoKey) {
            requests.add("refund " + step.result().text() + " as " + undoKey);
        }
    }

    /** It starts a JVM for each case, so only the full tier has both databases. */
    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void passesTheParticipantCheck(DatabaseServer server, @TempDir Path folder) throws Exception {
        assumeTrue(server.isPostgres() || "1".equals(System.getenv("VERDICT_TEST_FULL")));
        int port = TestCluster.freePort();
        String program = "exec '%s/bin/java' -Xmx64m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 dev.verdict.Work %d '%s'"
                .formatted(System.getProperty("java.home"), port, Schemas.url(server));
        String client = server.isPostgres()
                ? "psql -XAt -F ' ' -h 127.0.0.1 -U postgres -p %d -c "
                : "mariadb --no-defaults -N -h 127.0.0.1 -u root -P %d -e ";
        String effects = client.formatted(server.port()) + "\"SELECT count(CASE WHEN state = 'reserved' THEN 1 END),"
                + " count(CASE WHEN state = 'confirmed' THEN 1 END) FROM $(cat $DATA/schema).work\"";
        ProcessBuilder check = new ProcessBuilder(TestCluster.binary(), "participant", "check",
                "http://127.0.0.1:" + port, "--run", program, "--effects", effects,
                "--payload", "work", "--refused", "no", "--read-only", "read");
        check.environment().put("CLASSPATH", System.getProperty("java.class.path"));
        Path log = folder.resolve("log");
        int exitCode = check.redirectErrorStream(true).redirectOutput(log.toFile()).start().waitFor();
        assertEquals(0, exitCode, Files.readString(log));
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void commitsAndAbortsThroughACluster(DatabaseServer server) throws Exception {
        DataSource source = newSchema(server);
        try (TestCluster cluster = TestCluster.start(1, "resources.work = 'stream'");
                Verdict verdict = Support.client(cluster).build()) {
            verdict.attach(List.of("work"), BranchTable.open(source, new Work())).awaitAttached(Support.LIMIT);
            Transaction good = verdict.transaction();
            good.add("work", "yes");
            good.add("work", "read");
            good.commit();
            Transaction bad = verdict.transaction();
            bad.add("work", "yes");
            bad.add("work", "no");
            assertEquals("E42", assertThrows(AbortedException.class, bad::commit).result().reason().getSourceCode());
            Support.awaitEquals("1 2 3 4", () -> run(source, "SELECT state FROM verdict_branch ORDER BY state"));
            assertEquals("confirmed", run(source, "SELECT state FROM work"));
        }
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void aViolatedConstraintRefusesEvenIfItIsWrappedButNotARetriableStep(DatabaseServer server) throws Exception {
        DataSource source = newSchema(server);
        BranchTable table = open(source, (db, branch) -> {
            try {
                Work.execute(db, "INSERT INTO work VALUES (?, 'again')", branch.id());
            } catch (SQLException e) {
                throw new IllegalStateException(e);
            }
        });
        PrepareRequest request = prepare(Xids.next(), "yes");
        PrepareRequest retriable = request.toBuilder().setStep(StepContext.newBuilder().setRetriable(true)).build();
        assertThrows(IllegalStateException.class, () -> table.prepare(retriable));
        PrepareResponse reply = table.prepare(request);
        assertEquals(Vote.REFUSED, reply.getVote());
        assertEquals(server.isPostgres() ? "23505" : "1062 (23000)", reply.getReason().getSourceCode());
        assertEquals(reply, table.prepare(request));
        assertEquals("", run(source, "SELECT state FROM work"));
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void aHandlerThatEndsItsTransactionGetsNoVote(DatabaseServer server) throws Exception {
        DataSource source = newSchema(server);
        for (Action action : List.<Action>of((db, branch) -> db.commit(), (db, branch) -> db.setAutoCommit(true),
                (db, branch) -> db.rollback(), (db, branch) -> Work.execute(db, "ROLLBACK"))) {
            BranchTable table = open(source, action);
            SQLException error = assertThrows(SQLException.class, () -> table.prepare(prepare(Xids.next(), "yes")));
            assertTrue(error.getMessage().contains("the transaction of its branch"), error::toString);
        }
        assertEquals("0 0", run(source,
                "SELECT count(*) FROM work UNION ALL SELECT count(*) FROM verdict_branch WHERE state <> 5"));
        BranchTable closing = open(source, (db, branch) -> db.close());
        assertEquals(Vote.PREPARED, closing.prepare(prepare(Xids.next(), "yes")).getVote());
        if (server.isPostgres()) {
            BranchTable resetting = open(source, (db, branch) -> Work.execute(db, "RESET ALL"));
            assertEquals(Vote.PREPARED, resetting.prepare(prepare(Xids.next(), "yes")).getVote());
        }
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void workAfterAHandlersRollbackIsNotRepeated(DatabaseServer server) throws Exception {
        DataSource source = newSchema(server);
        run(source, "CREATE TABLE debit (n int)");
        BranchTable table = open(source, (db, branch) -> {
            Work.execute(db, server.isPostgres() ? "ROLLBACK; INSERT INTO debit VALUES (1)" : "ROLLBACK");
            Work.execute(db, "INSERT INTO debit VALUES (2)");
        });
        PrepareRequest request = prepare(Xids.next(), "yes");
        for (int repeat = 0; repeat < 3; repeat++) {
            assertThrows(SQLException.class, () -> table.prepare(request));
        }
        assertEquals(server.isPostgres() ? "1" : "", run(source, "SELECT n FROM debit"));
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void aHandlerThatCommitsBlocksItsBranch(DatabaseServer server) throws Exception {
        DataSource source = newSchema(server);
        run(source, "CREATE TABLE debit (n int)");
        BranchTable table = BranchTable.open(source, new StepHandler() {
            @Override
            public Payload run(Connection db, BranchCall step) throws SQLException {
                if (step.payload().text().equals("in the step")) {
                    undo(db, step);
                }
                return Payload.EMPTY;
            }

            @Override
            public void undo(Connection db, BranchCall step) throws SQLException {
                Work.execute(db, "INSERT INTO debit VALUES (1)");
                Work.execute(db, server.isPostgres() ? "COMMIT" : "TRUNCATE work");
            }
        });
        PrepareRequest first = prepare(Xids.next(), "in the step");
        PrepareRequest second = prepare(Xids.next(), "in the undo");
        table.prepare(second);
        for (int repeat = 0; repeat < 2; repeat++) {
            assertThrows(SQLException.class, () -> table.prepare(first));
            assertThrows(SQLException.class, () -> table.rollback(settle(second.getBranch(), 0)));
            assertEquals("2", run(source, "SELECT count(*) FROM debit"));
        }
        // A purge keeps the mark.
        table.rollback(settle(Recorder.id(Xids.next(), 1), System.currentTimeMillis() + 60_000));
        SettleRequest abort = settle(first.getBranch(), 0);
        assertTrue(assertThrows(SQLException.class, () -> table.rollback(abort)).getMessage().contains("is blocked"));
        run(source, "UPDATE verdict_branch SET keep_until_ms = 0 WHERE keep_until_ms = 9000000000000000");
        assertEquals(Settlement.DONE, table.rollback(abort).getSettlement());
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void aDeadlockIsRepeated(DatabaseServer server) throws Exception {
        DataSource source = newSchema(server);
        run(source, "INSERT INTO work VALUES ('a', ''), ('b', '')");
        CountDownLatch locked = new CountDownLatch(2);
        AtomicInteger runs = new AtomicInteger();
        BranchTable table = open(source, (db, branch) -> {
            runs.incrementAndGet();
            for (String row : branch.payload().text().split("")) {
                Work.execute(db, "SELECT 1 FROM work WHERE branch = ? FOR UPDATE", row);
                locked.countDown();
                assertTrue(locked.await(30, TimeUnit.SECONDS));
            }
        });
        // The first call stores the stamp, which waits for all other calls.
        table.rollback(settle(Recorder.id(Xids.next(), 1), 0));
        ExecutorService threads = Executors.newCachedThreadPool();
        List<Callable<PrepareResponse>> calls = List.of(
                () -> table.prepare(prepare(Xids.next(), "ab")), () -> table.prepare(prepare(Xids.next(), "ba")));
        for (Future<PrepareResponse> reply : threads.invokeAll(calls)) {
            assertEquals(Vote.PREPARED, reply.get().getVote());
        }
        threads.shutdown();
        assertTrue(runs.get() > 2);
        assertEquals("2", run(source, "SELECT count(*) FROM work WHERE state = 'reserved'"));
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void purgesEndedBranchesAndKeepsPreparedOnes(DatabaseServer server) throws Exception {
        DataSource source = newSchema(server);
        BranchTable table = BranchTable.open(source, new Work());
        PrepareRequest ended = prepare(Xids.next(), "yes");
        PrepareRequest open = prepare(Xids.next(), "yes");
        table.prepare(ended);
        table.prepare(open);
        table.commit(settle(ended.getBranch(), 0));
        table.commit(settle(ended.getBranch(), System.currentTimeMillis() + 1));
        assertEquals("0", run(source, "SELECT state FROM verdict_branch"));
        assertEquals(List.of(open.getBranch()), table.listInDoubt("work"));
        assertEquals(Vote.REFUSED, BranchTable.open(source, new Work()).prepare(ended).getVote());
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void theUndoOfAStepGetsItsPayloadAndLongResult(DatabaseServer server) throws Exception {
        Payload result = Payload.of("🚌".repeat(16_383) + "end");
        List<Payload> undone = new ArrayList<>();
        BranchTable table = BranchTable.open(newSchema(server), new StepHandler() {
            @Override
            public Payload run(Connection db, BranchCall step) {
                return step.payload().isEmpty() ? Payload.of(new byte[65_536]) : result;
            }

            @Override
            public void undo(Connection db, BranchCall step) {
                undone.addAll(List.of(step.payload(), step.result()));
            }
        });
        PrepareRequest step = prepare(Xids.next(), "A3").toBuilder().setStep(StepContext.getDefaultInstance()).build();
        PrepareResponse reply = table.prepare(step);
        assertTrue(reply.getNoConfirm());
        assertEquals(reply, table.prepare(step));
        table.rollback(settle(step.getBranch(), 0));
        table.rollback(settle(step.getBranch(), 0));
        assertEquals(List.of(Payload.of("A3"), result), undone);
        assertFalse(table.prepare(prepare(Xids.next(), "A3")).getNoConfirm());
        assertEquals("RESULT_TOO_LONG", table.prepare(prepare(Xids.next(), "")).getReason().getSourceCode());
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void migratesFormat1AndRefusesALaterOne(DatabaseServer server) throws Exception {
        DataSource source = newSchema(server);
        PrepareRequest request = prepare(Xids.next(), "yes");
        BranchTable.open(source, new Work()).prepare(request);
        run(source, "ALTER TABLE verdict_branch DROP COLUMN result");
        run(source, "UPDATE verdict_stamp SET format = 1");
        BranchTable.open(source, new Work()).commit(settle(request.getBranch(), 0));
        assertEquals("confirmed", run(source, "SELECT state FROM work"));
        run(source, "UPDATE verdict_stamp SET format = 99");
        SQLException error = assertThrows(SQLException.class, () -> BranchTable.open(source, new Work()));
        assertTrue(error.getMessage().contains("has format 99"), error::toString);
    }

    @ParameterizedTest(autoCloseArguments = false)
    @FieldSource("SERVERS")
    void refusesAServerThatCanLoseVotes(DatabaseServer server) throws Exception {
        DataSource source = newSchema(server);
        String setting = server.isPostgres() ? "synchronous_commit" : "innodb_flush_log_at_trx_commit";
        String set = (server.isPostgres() ? "ALTER ROLE postgres SET " : "SET GLOBAL ") + setting;
        run(source, set + " = 0");
        try {
            SQLException error = assertThrows(SQLException.class, () -> BranchTable.open(source, new Work()));
            assertTrue(error.getMessage().startsWith(setting), error::toString);
        } finally {
            run(source, set + " = 1");
        }
    }
}
