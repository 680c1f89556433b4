package dev.verdict;

import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.testing.TestCluster;
import dev.verdict.v1.Branch;
import dev.verdict.v1.CommitRequest;
import dev.verdict.v1.TransactionsGrpc;
import dev.verdict.v1.Vote;
import io.grpc.HandlerRegistry;
import io.grpc.Metadata;
import io.grpc.Server;
import io.grpc.ServerCall;
import io.grpc.ServerMethodDefinition;
import io.grpc.ServerServiceDefinition;
import io.grpc.Status;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;

class UnreachedTest {
    private static final Duration DEADLINE = Duration.ofSeconds(2);

    private static Verdict client(int port) {
        return Verdict.builder().ignoreEnvironment().nodes("127.0.0.1:" + port).deadline(DEADLINE).build();
    }

    private static Saga plan(Saga saga) {
        saga.step("billing", "5");
        return saga.timeLimit(Duration.ofSeconds(5));
    }

    private static CompletableFuture<String> failure(Executable call) {
        return CompletableFuture.supplyAsync(() -> assertThrows(UnknownOutcomeException.class, call).getMessage(),
                task -> new Thread(task).start());
    }

    @Test
    void withoutANodeNothingHasBegunAfterOneWait() {
        int port = TestCluster.freePort();
        try (Verdict verdict = client(port); Hold hold = new Hold(verdict)) {
            CommitRequest prepared = CommitRequest.newBuilder().setXid(Xids.toBytes(hold.xid()))
                    .addBranches(Branch.newBuilder().setVote(Vote.PREPARED)).build();
            for (CompletableFuture<String> other : List.of(
                    failure(() -> verdict.status(Xids.next())), failure(() -> verdict.commit(prepared, DEADLINE)))) {
                assertTrue(other.join().contains("verdict dev") && !other.join().contains("begun"), other.join());
            }
            long beganAt = Calls.nowMillis();
            Stream<Executable> calls = Stream.of(verdict::clusterId, () -> verdict.beginOnce("a"),
                    plan(verdict.saga())::run, plan(verdict.saga("a"))::run, plan(verdict.saga("b"))::start, () -> {
                        try (Transaction transaction = verdict.transaction()) {
                            transaction.add("billing", "5");
                            transaction.commit();
                        }
                    });
            for (CompletableFuture<String> each : calls.map(UnreachedTest::failure).toList()) {
                assertTrue(each.join().matches(".*cannot reach the cluster at 127.0.0.1:" + port + ", so nothing has "
                        + "begun \\(.+\\). Start one with `verdict dev`, or set VERDICT_NODES"), each.join());
            }
            assertTrue(Calls.nowMillis() - beganAt < 2 * DEADLINE.toMillis());
        }
    }

    @Test
    void aRequestThatHasArrivedStaysUnknown() throws Exception {
        CompletableFuture<String> arrived = new CompletableFuture<>();
        Server server = NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
                .fallbackHandlerRegistry(new HandlerRegistry() {
                    @Override
                    public ServerMethodDefinition<?, ?> lookupMethod(String name, String authority) {
                        arrived.complete(name);
                        return ServerMethodDefinition.create(TransactionsGrpc.getRunSagaMethod(),
                                (call, headers) -> new ServerCall.Listener<>() { });
                    }
                }).build().start();
        arrived.thenRun(server::shutdownNow);
        try (Verdict verdict = client(server.getPort())) {
            Saga saga = plan(verdict.saga("a"));
            // A cold JVM may need more than one deadline to connect.
            Support.awaitEquals(true, () -> arrived.isDone() || failure(saga::start).join().isEmpty());
            assertFalse(failure(saga::start).join().contains("begun"));
        } finally {
            server.shutdownNow();
        }
    }

    @Test
    void aMissingServiceEndsTheCallAtOnce() throws Exception {
        Queue<Status> statuses = new ConcurrentLinkedQueue<>();
        ServerServiceDefinition service = ServerServiceDefinition.builder(TransactionsGrpc.SERVICE_NAME)
                .addMethod(TransactionsGrpc.getRunSagaMethod(), (call, headers) -> {
                    call.close(statuses.remove(), new Metadata());
                    return new ServerCall.Listener<>() { };
                }).build();
        Server server = NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
                .addService(service).build().start();
        String node = "127.0.0.1:" + server.getPort();
        try (Verdict verdict = Verdict.builder().ignoreEnvironment().nodes(node).deadline(Support.LIMIT).build()) {
            // This also connects, which a cold JVM may not do within one attempt.
            String text = assertThrows(RefusedException.class, verdict::clusterId).getMessage();
            assertTrue(text.contains("older than 0.1.5, or a proxy"), text);

            statuses.add(Status.UNIMPLEMENTED);
            assertThrows(RefusedException.class, plan(verdict.saga("a"))::start);

            // After an attempt without a reply, the saga may be running.
            statuses.addAll(List.of(Status.UNAVAILABLE, Status.UNIMPLEMENTED, Status.INTERNAL));
            text = failure(plan(verdict.saga("a"))::start).join();
            assertTrue(text.contains("older than 0.1.5, or a proxy") && statuses.size() == 1, text);
        } finally {
            server.shutdownNow();
        }
    }

    @Test
    void aNewClientWaitsForARestart() {
        try (TestCluster cluster = TestCluster.start(1, "")) {
            int node = cluster.leader();
            cluster.kill(node);
            try (Verdict verdict = Support.client(cluster).deadline(Support.LIMIT).build()) {
                assertThrows(UnknownOutcomeException.class, () -> verdict.clusterId(Duration.ofMillis(50)));
                CompletableFuture<Result> result = CompletableFuture.supplyAsync(verdict.transaction()::commit);
                cluster.restart(node);
                assertTrue(result.join().isCommitted());
            }
        }
    }
}
