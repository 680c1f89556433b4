package dev.verdict;

import static dev.verdict.Support.LIMIT;
import static dev.verdict.Support.awaitEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.testing.TestCluster;
import dev.verdict.v1.ErrorDetail;
import dev.verdict.v1.PrepareRequest;
import dev.verdict.v1.PrepareResponse;
import dev.verdict.v1.Vote;
import io.grpc.Context;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;

class TransactionTest {
    private static TestCluster cluster;
    private final Verdict verdict = Support.client(cluster).build();

    @BeforeAll
    static void start() {
        cluster = TestCluster.start(1, "resources.seats = 'stream'");
    }

    @AfterAll
    static void stop() {
        cluster.close();
    }

    @AfterEach
    void close() {
        verdict.close();
    }

    private Attachment serve(Participant seats) {
        return verdict.attach(List.of("seats"), seats).awaitAttached(LIMIT);
    }

    private Transaction book() {
        Transaction transaction = verdict.transaction();
        transaction.add("seats", "A3");
        return transaction;
    }

    @Test
    void anExceptionIsNoVoteAndARefusalAborts() throws Exception {
        AtomicInteger calls = new AtomicInteger();
        Recorder seats = new Recorder() {
            @Override
            public PrepareResponse prepare(PrepareRequest request) throws Exception {
                if (calls.incrementAndGet() == 1) {
                    throw new IOException("failed by the test");
                }
                return request.getPayload().isEmpty() ? PrepareResponse.newBuilder().setVote(Vote.REFUSED)
                        .setReason(Refusal.makeReason("no seat", "SOLD_OUT", false)).build() : super.prepare(request);
            }
        };
        serve(seats);
        Transaction good = book();
        assertEquals(good.commit(), good.commit());
        awaitEquals("committed", () -> seats.states.get(Recorder.id(good.xid(), 1)));
        assertTrue(verdict.status(good.xid()).isCommitted());
        assertThrows(IllegalStateException.class, () -> good.add("seats", "late"));

        Transaction bad = book();
        bad.add("seats", Payload.EMPTY);
        assertEquals("SOLD_OUT", assertThrows(AbortedException.class, bad::commit).result().reason().getSourceCode());
        awaitEquals("rolled back", () -> seats.states.get(Recorder.id(bad.xid(), 1)));
    }

    @Test
    void aKeyIsFreeAfterCloseAndTakenAfterACommit() {
        serve(new Recorder());
        try (Transaction open = verdict.beginOnce("order 1")) {
            Result existing = assertThrows(KeyInUseException.class, () -> verdict.beginOnce("order 1")).existing();
            assertEquals(open.xid(), existing.xid());
            assertFalse(existing.isCommitted());
        }
        try (Transaction refused = verdict.beginOnce("order 1")) {
            refused.add("not a name", "A3");
            assertThrows(RefusedException.class, refused::commit);
        }
        try (Transaction good = verdict.beginOnce("order 1")) {
            good.add("seats", "A3");
            good.commit();
        }
        assertTrue(assertThrows(KeyInUseException.class, () -> verdict.beginOnce("order 1")).existing().isCommitted());
        assertThrows(RefusedException.class, () -> verdict.beginOnce(""));
    }

    @Test
    void aClosedTransactionNeverCommits() {
        serve(new Recorder());
        Transaction transaction = book();
        transaction.close();
        assertEquals("ROLLBACK", assertThrows(AbortedException.class, transaction::commit).result().reason().getCode());
    }

    @Test
    void aCancelledGrpcCallOfTheApplicationDoesNotCancelACommit() throws Exception {
        serve(new Recorder());
        Context.CancellableContext context = Context.current().withCancellation();
        context.cancel(null);
        assertTrue(context.call(book()::commit).isCommitted());
    }

    @Test
    void anInterruptLeavesTheOutcomeUnknownUntilTheCommitIsRepeated() {
        serve(new Recorder());
        Transaction transaction = book();
        Thread.currentThread().interrupt();
        UnknownOutcomeException unknown = assertThrows(UnknownOutcomeException.class, transaction::commit);
        assertTrue(Thread.interrupted());
        assertEquals(transaction.xid(), unknown.xid().orElseThrow());
        transaction.close();
        assertTrue(transaction.commit().isCommitted());
    }

    @Test
    void anUnknownResourceCannotAttach() {
        Attachment attachment = verdict.attach(List.of("nowhere"), new Recorder());
        RefusedException refused = assertThrows(RefusedException.class, () -> attachment.awaitAttached(LIMIT));
        assertEquals(ErrorDetail.Code.UNKNOWN_RESOURCE, refused.code());
        assertTrue(refused.getMessage().contains("nowhere"), refused::toString);
    }

    @Test
    void aBranchWhoseOutcomeDoesNotComeIsInquiredAbout() throws Exception {
        UUID xid = Xids.next();
        verdict.rollback(xid, "the cluster never had this branch");
        Recorder seats = new Recorder();
        seats.states.put(Recorder.id(xid, 1), "prepared");
        serve(seats);
        awaitEquals("rolled back", () -> seats.states.get(Recorder.id(xid, 1)));
    }

    @Test
    void aSlowCallRunsOnceAndIsAnsweredBeforeCloseEnds() throws Exception {
        AtomicInteger calls = new AtomicInteger();
        CountDownLatch slow = new CountDownLatch(1);
        Attachment attachment = serve(new Recorder() {
            @Override
            public PrepareResponse prepare(PrepareRequest request) throws Exception {
                calls.incrementAndGet();
                // The leader sends a copy after half a second.
                Thread.sleep(800);
                slow.countDown();
                Thread.sleep(200);
                return PrepareResponse.newBuilder().setVote(Vote.READ_ONLY).build();
            }
        });
        CompletableFuture<Result> result = CompletableFuture.supplyAsync(book()::commit);
        assertTrue(slow.await(30, TimeUnit.SECONDS));
        attachment.close();
        assertFalse(attachment.isAttached());
        assertTrue(result.get().isCommitted());
        assertEquals(1, calls.get());
    }

    @Test
    void moreRequestsThanTheFirstCreditRunInFewThreads() throws Exception {
        Set<Thread> threads = ConcurrentHashMap.newKeySet();
        Recorder seats = new Recorder() {
            @Override
            public PrepareResponse prepare(PrepareRequest request) throws Exception {
                threads.add(Thread.currentThread());
                return super.prepare(request);
            }
        };
        verdict.attach(Map.of("seats", seats), 3).awaitAttached(LIMIT);
        List<UUID> xids = new ArrayList<>();
        for (int i = 0; i < 70; i++) {
            Transaction transaction = verdict.transaction();
            for (int branch = 0; branch < 32; branch++) {
                transaction.add("seats", "A3");
            }
            xids.add(transaction.commit().xid());
        }
        // The outcome of an earlier test may arrive too.
        awaitEquals(xids.size() * 32L, () -> seats.states.entrySet().stream().filter(each ->
                each.getValue().equals("committed") && xids.contains(Xids.fromBytes(each.getKey().getXid()))).count());
        assertEquals(3, threads.size());
    }
}
