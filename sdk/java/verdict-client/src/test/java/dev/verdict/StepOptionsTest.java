package dev.verdict;

import static dev.verdict.ExternalStep.options;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.sun.net.httpserver.HttpServer;
import dev.verdict.servers.DatabaseServer;
import dev.verdict.testing.TestCluster;
import dev.verdict.v1.ErrorKind;
import dev.verdict.v1.OnePhaseRequest;
import dev.verdict.v1.PrepareRequest;
import dev.verdict.v1.SettleRequest;
import dev.verdict.v1.Stamp;
import dev.verdict.v1.StepContext;
import dev.verdict.v1.Vote;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.logging.Logger;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;

/** The options of an external step, and the references of web steps. */
class StepOptionsTest implements ExternalHandler {
    private static final String LOST = "java.io.IOException: lost";
    private static final String EXPIRED = "VERDICT_PARK: .* has expired: resolve the step by hand, or raise .*";
    private static final PrepareRequest DO = PrepareRequest.newBuilder().setBranch(Recorder.id(Xids.next(), 2))
            .setStamp(Stamp.newBuilder().setCluster(Xids.toBytes(Xids.next())).setIncarnation(1).setTerm(1))
            .setStep(StepContext.getDefaultInstance()).build();
    private static final SettleRequest UNDO =
            SettleRequest.newBuilder().setStamp(DO.getStamp()).setBranch(DO.getBranch()).build();
    private static DatabaseServer server;

    private final List<String> sent = new CopyOnWriteArrayList<>();
    private volatile Exception error = new IOException("lost");
    private DataSource source;

    @BeforeAll
    static void start() throws Exception {
        server = DatabaseServer.postgres();
    }

    @AfterAll
    static void stop() throws IOException {
        server.close();
    }

    @BeforeEach
    void createSchema() throws Exception {
        source = Schemas.newSchema(server);
    }

    @Override
    public Payload call(BranchCall step) throws Exception {
        send("call");
        return Payload.of("receipt");
    }

    @Override
    public void undo(BranchCall step, String undoKey) throws Exception {
        send("undo " + step.result().text());
    }

    private void send(String what) throws Exception {
        sent.add(what);
        if (error != null) {
            throw error;
        }
    }

    private ExternalStep open(ExternalStep.Options options) throws Exception {
        return ExternalStep.open(source, this, options);
    }

    private static void fails(String pattern, Executable request) {
        String reply = Bounds.replyText(assertThrows(Exception.class, request));
        assertTrue(reply.matches(pattern), reply);
    }

    @Test
    void aStepThatNeverConnectedIsNotCalled() throws Exception {
        ExternalStep step = open(options().connect(call -> send("connect")));
        fails(LOST, () -> step.prepare(DO));
        step.rollback(UNDO);
        assertEquals(Vote.REFUSED, step.prepare(DO).getVote());
        assertEquals(List.of("connect"), sent);
    }

    @Test
    void connectRunsOnlyBeforeTheIntention() throws Exception {
        ExternalStep step = open(options().connect(call -> sent.add("connect")));
        fails(LOST, () -> step.prepare(DO));
        fails(LOST, () -> step.prepare(DO));
        assertEquals(List.of("connect", "call", "call"), sent);
    }

    @Test
    void withoutAnUndoAnAbortBarsEvenARequestThatHasBegun() throws Exception {
        ExternalStep other = open(options().withoutUndo());
        ExternalStep step = open(options().withoutUndo().connect(call -> {
            fails(LOST, () -> other.prepare(DO));
            other.rollback(UNDO);
        }));
        Logger log = Logger.getLogger("dev.verdict");
        log.setFilter(line -> !line.getMessage().contains("may have happened") || sent.add("warning"));
        try {
            assertEquals(Vote.REFUSED, step.prepare(DO).getVote());
        } finally {
            log.setFilter(null);
        }
        assertEquals(List.of("call", "warning"), sent);
    }

    @Test
    void aSafeUndoNeedsNoAnswer() throws Exception {
        ExternalStep step = open(options().safeUndo());
        fails(LOST, () -> step.prepare(DO));
        fails(LOST, () -> step.rollback(UNDO));
        error = null;
        step.prepare(DO);
        step.rollback(UNDO);
        step.rollback(UNDO);
        assertEquals(List.of("call", "undo ", "undo "), sent);
    }

    @Test
    void aPivotNeedsItsAnswer() throws Exception {
        ExternalStep step = open(options().withoutUndo().safeUndo().connect(call -> send("connect")));
        OnePhaseRequest.Builder pivot =
                OnePhaseRequest.newBuilder().setStamp(DO.getStamp()).setBranch(DO.getBranch()).setStep(DO.getStep());
        fails(LOST, () -> step.commitOnePhase(pivot.build()));
        fails(LOST, () -> step.commitOnePhase(pivot.setFence(true).build()));
        assertEquals(List.of("call", "call"), sent);
    }

    @Test
    void anExpiredKeyIsNotSent() throws Exception {
        ExternalStep step = open(options());
        ExternalStep brief = open(options().keyLifetime(Duration.ofMillis(1)));
        fails(LOST, () -> step.prepare(DO));
        Thread.sleep(5);
        fails(EXPIRED, () -> brief.prepare(DO));
        assertEquals("1", Schemas.run(source, "SELECT count(*) FROM verdict_branch"));
        // An intention from 1970.
        Schemas.run(source, "UPDATE verdict_branch SET result = '\\x28013a00'");
        fails(EXPIRED, () -> step.rollback(UNDO));
        fails(LOST, () -> open(options().safeUndo()).rollback(UNDO));
        Thread.sleep(5);
        fails(EXPIRED, () -> brief.rollback(UNDO));
        assertEquals(List.of("call", "undo "), sent);
    }

    @Test
    void anIntentionWithoutATimeCountsFromItsNextAttempt() throws Exception {
        fails(LOST, () -> open(options()).prepare(DO));
        Schemas.run(source, "UPDATE verdict_branch SET result = '\\x3a00'");
        fails(LOST, () -> open(options()).prepare(DO));
        Thread.sleep(100);
        fails(EXPIRED, () -> open(options().keyLifetime(Duration.ofMillis(90))).prepare(DO));
    }

    @Test
    void attemptsStartAnewAfterParking() throws Exception {
        ExternalStep step = open(options().attempts(2).safeUndo());
        Executable call = () -> step.prepare(DO);
        for (Executable request : List.of(call, call, () -> step.rollback(UNDO))) {
            fails(LOST, request);
            String how = request == call ? "_UNTIL_ABORT" : "";
            fails("VERDICT_PARK" + how + ": attempt 2 was the last: " + LOST, request);
        }
    }

    @Test
    void eachRollbackSaysThatThereIsNoUndo() throws Exception {
        ExternalStep step = open(options().withoutUndo());
        fails(LOST, () -> step.prepare(DO));
        assertEquals("VERDICT_NO_UNDO", step.rollback(UNDO).getReason().getText());
        assertEquals("VERDICT_NO_UNDO", step.rollback(UNDO).getReason().getText());
    }

    @Test
    void doNotRetry() throws Exception {
        ExternalStep step = open(options().safeUndo().undoEarlierWhenParked());
        error = new IllegalStateException(new DoNotRetry("closed"));
        fails("VERDICT_PARK_UNTIL_ABORT: closed", () -> step.prepare(DO));
        fails("VERDICT_PARK_AND_UNDO_EARLIER: closed", () -> step.rollback(UNDO));
    }

    @Test
    void withANodeOnlyTheSdkParksAStep() throws Exception {
        error = new IOException() {
            @Override
            public String toString() {
                return "VERDICT_PARK: quoted";
            }
        };
        try (TestCluster cluster = TestCluster.start(1, "resources.payments = 'stream'");
                Verdict verdict = Support.client(cluster).build()) {
            verdict.attach(List.of("payments"), open(options())).awaitAttached(Support.LIMIT);
            Saga saga = verdict.saga();
            saga.step("payments", "850");
            SagaHandle handle = saga.start();
            Support.awaitEquals(true, () -> sent.size() > 2);
            error = new DoNotRetry("closed");
            Support.awaitEquals(ErrorKind.ERROR_KIND_PARKED, () -> handle.details().get(0).getRun().getErrorKind());
            assertTrue(handle.details().get(0).getRun().getLastError().contains("closed"));
        }
    }

    @Test
    void withANodeReferencesFillInPayloads() throws Exception {
        HttpServer service = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
        service.createContext("/", exchange -> {
            sent.add(new String(exchange.getRequestBody().readAllBytes(), UTF_8));
            exchange.sendResponseHeaders(200, 0);
            exchange.getResponseBody().write(("{\"id\":" + sent.size() + "}").getBytes(UTF_8));
            exchange.close();
        });
        service.start();
        String url = "'http://127.0.0.1:" + service.getAddress().getPort() + "/'";
        try (TestCluster cluster = TestCluster.start(1, "web.pay = { action = " + url + ", undo = " + url + " }");
                Verdict verdict = Support.client(cluster).build()) {
            String literal = "{\"text\":{\"$result\":\"1/id\"}}";
            Saga saga = verdict.saga();
            saga.step("pay", "{}");
            saga.step("pay", literal).references(Map.of());
            saga.pivot("pay", "{}").references(Map.of("charge", "1/id"));
            saga.retriable("pay", "{}").references(Map.of("charge", "3/id"));
            saga.run().requireCommitted();
            assertEquals(List.of("{}", literal, "{\"charge\":1}", "{\"charge\":3}"), sent);
        } finally {
            service.stop(0);
        }
    }
}
