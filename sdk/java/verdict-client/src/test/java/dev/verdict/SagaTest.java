package dev.verdict;

import static dev.verdict.Support.LIMIT;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.testing.TestCluster;
import dev.verdict.v1.OnePhaseRequest;
import dev.verdict.v1.OnePhaseResponse;
import dev.verdict.v1.PrepareRequest;
import dev.verdict.v1.PrepareResponse;
import dev.verdict.v1.State;
import dev.verdict.v1.StepDetails;
import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.logging.Logger;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

class SagaTest {
    private static TestCluster cluster;
    private final Verdict verdict = Support.client(cluster).build();
    private final Queue<String> calls = new ConcurrentLinkedQueue<>();
    /** Each step returns its payload. */
    private final Recorder echo = new Recorder() {
        @Override
        public PrepareResponse prepare(PrepareRequest request) throws Exception {
            calls.add(request.getPayload().toStringUtf8());
            if (request.getPayload().toStringUtf8().equals("fail")) {
                throw new IOException("failed by the test");
            }
            return super.prepare(request).toBuilder().setResult(request.getPayload()).build();
        }

        @Override
        public OnePhaseResponse commitOnePhase(OnePhaseRequest request) {
            if (request.getFence()) {
                return super.commitOnePhase(request);
            }
            calls.add(request.getPayload().toStringUtf8());
            return OnePhaseResponse.newBuilder()
                    .setConclusion(OnePhaseResponse.Conclusion.COMMITTED).setResult(request.getPayload()).build();
        }
    };

    @BeforeAll
    static void start() {
        cluster = TestCluster.start(1, "resources = { echo = 'stream', approval = 'signal' }");
    }

    @AfterAll
    static void stop() {
        cluster.close();
    }

    @BeforeEach
    void attach() {
        verdict.attach(List.of("echo"), echo).awaitAttached(LIMIT);
    }

    @AfterEach
    void close() {
        verdict.close();
    }

    private Saga awaitingApproval(String key) {
        Saga saga = verdict.saga(key).timeLimit(Duration.ofDays(1));
        saga.step("echo", "seat");
        saga.step("approval", Payload.EMPTY);
        return saga;
    }

    @Test
    void runsInOrderAndOnceForItsKey() {
        for (int run = 0; run < 2; run++) {
            Saga saga = verdict.saga("trip");
            saga.step("echo", "seat");
            Saga.Step ticket = saga.pivot("echo", "ticket");
            saga.retriable("echo", "mail");
            assertEquals("ticket", saga.run().requireCommitted().result(ticket).orElseThrow().text());
            assertEquals(List.of("seat", "ticket", "mail"), List.copyOf(calls));
            assertThrows(IllegalStateException.class, () -> saga.step("echo", "late"));
        }
    }

    @Test
    void givesUpAFailingStepAndUndoesTheOthers() {
        Saga saga = verdict.saga().timeLimit(Duration.ofSeconds(20));
        saga.step("echo", "fail")
                .retry(Duration.ofSeconds(9), Duration.ofSeconds(9)).giveUpAfter(Duration.ofSeconds(1));
        saga.step("echo", "beside").after();
        saga.step("echo", "never").after(List.of(1));
        Result result = saga.run();
        assertThrows(AbortedException.class, result::requireCommitted);
        assertEquals(List.of("beside", "fail"), calls.stream().sorted().toList());
        assertEquals("rolled back", echo.states.get(Recorder.id(result.xid(), 2)));
    }

    @Test
    void waitsForAnApproval() {
        assertEquals(Optional.empty(), verdict.findSaga("approved"));
        SagaHandle started = awaitingApproval("approved").start();
        assertEquals(started.xid(), awaitingApproval("approved").start().xid());
        assertThrows(UnknownOutcomeException.class, () -> started.await(Duration.ofMillis(50)));
        assertFalse(started.status().isCommitted());
        verdict.findSaga("approved").orElseThrow().approve(Payload.of("by Anna"));
        Result result = started.await(LIMIT);
        assertEquals(State.ENDED, result.state());
        assertEquals("by Anna", result.requireCommitted().results().get(2).text());
        assertTrue(started.cancel("too late").isCommitted());
    }

    @Test
    void aLongSagaHasAPostdatedXid() {
        SagaHandle saga = awaitingApproval("long").start();
        assertTrue(Xids.timeMillis(saga.xid()) > System.currentTimeMillis() + Duration.ofDays(1).toMillis());
        saga.approve();
        saga.await(LIMIT).requireCommitted();
    }

    @Test
    void anAbortedSagaCanKeepItsKey() {
        SagaHandle first = awaitingApproval("kept").keepAborted().start();
        first.reject("over budget");
        assertEquals(State.ENDED, first.await(LIMIT).state());
        SagaHandle repeat = awaitingApproval("kept").keepAborted().start();
        assertEquals(first.xid(), repeat.xid());
        assertTrue(repeat.status().isAborted());
        assertThrows(RefusedException.class, verdict.saga()::keepAborted);
    }

    @Test
    void detailsShowEachStepAndARepeatedFailureIsLoggedOnce() throws Exception {
        Logger log = Logger.getLogger("dev.verdict");
        Queue<String> logged = new ConcurrentLinkedQueue<>();
        log.setFilter(record -> logged.add(record.getMessage()));
        try {
            Saga saga = verdict.saga();
            saga.step("echo", "seat");
            saga.step("echo", "fail");
            saga.step("echo", "never");
            SagaHandle handle = saga.start();
            Support.awaitEquals(true, () -> handle.details().get(1).getRun().getAttempts() > 3
                    && calls.stream().filter("fail"::equals).count() > 3);
            List<StepDetails> steps = handle.details();
            assertEquals("seat", steps.get(0).getResult().toStringUtf8());
            assertTrue(steps.get(1).getRun().getLastError().contains("failed by the test"), steps::toString);
            assertFalse(steps.get(2).hasRun());
            handle.cancel("enough");
            handle.await(LIMIT);
            assertEquals(1, logged.stream().filter(line -> line.contains(handle.xid() + "/2, it will come")).count());
        } finally {
            log.setFilter(null);
        }
    }

    @Test
    void aRejectionAndACancelAbort() {
        SagaHandle rejected = awaitingApproval("aborted").start();
        rejected.reject(2, "over budget");
        assertEquals("step 2 (approval) was rejected: over budget", rejected.await(LIMIT).reason().getText());
        SagaHandle cancelled = awaitingApproval("aborted").start();
        assertTrue(verdict.resumeSaga(cancelled.xid()).cancel("not wanted").isAborted());
        assertEquals("not wanted", cancelled.await(LIMIT).reason().getText());
        assertTrue(cancelled.approve().isAborted());
    }
}
