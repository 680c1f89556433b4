package dev.verdict;

import static dev.verdict.Support.LIMIT;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.protobuf.Any;
import dev.verdict.v1.BranchesGrpc;
import dev.verdict.v1.Down;
import dev.verdict.v1.ErrorDetail;
import dev.verdict.v1.OperatorGrpc;
import dev.verdict.v1.State;
import dev.verdict.v1.TransactionStatus;
import dev.verdict.v1.TransactionsGrpc;
import dev.verdict.v1.Welcome;
import io.grpc.InsecureServerCredentials;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Server;
import io.grpc.ServerCall;
import io.grpc.ServerServiceDefinition;
import io.grpc.Status;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;

/** The mock nodes answer no probe in time. */
@EnabledIfEnvironmentVariable(named = "VERDICT_TEST_FULL", matches = "1", disabledReason = "takes long")
class SlowNodesTest {
    private static final long SLOW_MS = 2500;

    private final List<Server> nodes = new ArrayList<>();
    private Verdict verdict;

    private static <Q, R> ServerServiceDefinition serve(
            MethodDescriptor<Q, R> method, long delayMs, Consumer<ServerCall<Q, R>> answer) {
        return ServerServiceDefinition.builder(method.getServiceName()).addMethod(method, (call, headers) -> {
            call.sendHeaders(new Metadata());
            CompletableFuture.delayedExecutor(delayMs, TimeUnit.MILLISECONDS).execute(() -> answer.accept(call));
            return new ServerCall.Listener<Q>() { };
        }).build();
    }

    private <Q, R> String startNode(MethodDescriptor<Q, R> method, long delayMs, Consumer<ServerCall<Q, R>> answer)
            throws IOException {
        Server node = NettyServerBuilder
                .forAddress(new InetSocketAddress("127.0.0.1", 0), InsecureServerCredentials.create())
                .addService(serve(OperatorGrpc.getClusterStatusMethod(), 0, call -> { }))
                .addService(serve(method, delayMs, answer)).build().start();
        nodes.add(node);
        return "127.0.0.1:" + node.getPort();
    }

    private static void refuse(ServerCall<?, ?> call, String leader) {
        Metadata trailers = new Metadata();
        ErrorDetail detail =
                ErrorDetail.newBuilder().setCode(ErrorDetail.Code.NOT_LEADER).setLeaderAddress(leader).build();
        trailers.put(Failure.DETAILS,
                com.google.rpc.Status.newBuilder().addDetails(Any.pack(detail)).build().toByteArray());
        call.close(Status.UNAVAILABLE.withDescription("this is no leader"), trailers);
    }

    private void connect(String node, Duration deadline) {
        verdict = Verdict.builder().ignoreEnvironment().nodes(node).deadline(deadline).build();
    }

    @AfterEach
    void stop() {
        nodes.forEach(Server::shutdownNow);
        verdict.close();
    }

    @Test
    void aCallGetsThrough() throws Exception {
        connect(startNode(TransactionsGrpc.getGetMethod(), SLOW_MS, call -> {
            call.sendMessage(TransactionStatus.newBuilder().setState(State.ACTIVE).build());
            call.close(Status.OK, new Metadata());
        }), LIMIT);
        assertEquals(State.ACTIVE, verdict.get(Xids.next()).getState());
    }

    @Test
    void aSuspectIsNotProbedAgainUntilANodeAnswers() throws Exception {
        String node = startNode(TransactionsGrpc.getGetMethod(), 0, call -> { });
        connect(node, LIMIT);
        Router router = verdict.calls.router;
        router.suspect(node);
        verdict.calls.pick();
        Support.awaitEquals(List.of(), router::suspectsToProbe);
        router.recordAnswer("other:1");
        assertEquals(List.of(node), router.suspectsToProbe());
    }

    @Test
    void aTimeoutDoesNotHideTheLastReply() throws Exception {
        AtomicInteger calls = new AtomicInteger();
        connect(startNode(TransactionsGrpc.getGetMethod(), 0, call -> {
            if (calls.incrementAndGet() <= 4) {
                refuse(call, "");
            }
        }), Duration.ofSeconds(6));
        Exception error = assertThrows(UnknownOutcomeException.class, () -> verdict.get(Xids.next()));
        assertTrue(error.getMessage().contains("this is no leader"), error::toString);
    }

    @Test
    void aParticipantAttachesToASlowCluster() throws Exception {
        Down welcome = Down.newBuilder().setWelcome(Welcome.newBuilder().setHeartbeatMs(1000)).build();
        String leader = startNode(BranchesGrpc.getAttachMethod(), SLOW_MS, call -> call.sendMessage(welcome));
        connect(startNode(BranchesGrpc.getAttachMethod(), SLOW_MS, call -> refuse(call, leader)), LIMIT);
        verdict.calls.router.suspect(leader);
        verdict.attach(List.of("seats"), new Recorder()).awaitAttached(LIMIT);
    }

    @Test
    void aParticipantTriesASilentLeaderAndAFollowerInTurn() throws Exception {
        AtomicInteger tries = new AtomicInteger();
        List<Long> redirects = new CopyOnWriteArrayList<>();
        String leader = startNode(BranchesGrpc.getAttachMethod(), 0, call -> tries.incrementAndGet());
        connect(startNode(BranchesGrpc.getAttachMethod(), 0, call -> {
            redirects.add(Calls.nowMillis());
            refuse(call, leader);
        }), LIMIT);
        verdict.attach(List.of("seats"), new Recorder());
        Support.awaitEquals(true, () -> tries.get() >= 6);
        // The full time for a welcome is 4 s by now.
        assertTrue(Math.min(redirects.get(4) - redirects.get(3), redirects.get(5) - redirects.get(4)) < 3000);
    }
}
