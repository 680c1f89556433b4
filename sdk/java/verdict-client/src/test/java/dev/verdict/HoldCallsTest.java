package dev.verdict;

import static dev.verdict.Support.awaitEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.testing.TestCluster;
import dev.verdict.v1.CommitRequest;
import dev.verdict.v1.HoldRequest;
import dev.verdict.v1.HoldResponse;
import dev.verdict.v1.HoldsGrpc;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.TransactionStatus;
import dev.verdict.v1.TransactionsGrpc;
import io.grpc.InsecureServerCredentials;
import io.grpc.Server;
import io.grpc.ServerCredentials;
import io.grpc.TlsServerCredentials;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** Two mock nodes commit everything, and record holds. Only an overloaded one replies to them. */
class HoldCallsTest {
    private final List<List<UUID>> first = new CopyOnWriteArrayList<>();
    private final List<List<UUID>> second = new CopyOnWriteArrayList<>();
    private final List<Server> nodes = new ArrayList<>();
    private Verdict verdict;
    private volatile boolean isFirstOverloaded;

    private String startNode(List<List<UUID>> holds, ServerCredentials credentials) throws IOException {
        Server node = NettyServerBuilder
                .forAddress(new InetSocketAddress("127.0.0.1", 0), credentials)
                .addService(new HoldsGrpc.HoldsImplBase() {
                    @Override
                    public void hold(HoldRequest request, StreamObserver<HoldResponse> caller) {
                        holds.add(request.getXidsList().stream().map(Xids::fromBytes).toList());
                        if (isFirstOverloaded && holds == first) {
                            caller.onNext(HoldResponse.newBuilder().setPauseMs(4000).build());
                            caller.onCompleted();
                        }
                    }
                })
                .addService(new TransactionsGrpc.TransactionsImplBase() {
                    @Override
                    public void commit(CommitRequest request, StreamObserver<TransactionStatus> caller) {
                        caller.onNext(TransactionStatus.newBuilder().setOutcome(Outcome.COMMITTED).build());
                        caller.onCompleted();
                    }
                }).build().start();
        nodes.add(node);
        return "127.0.0.1:" + node.getPort();
    }

    @BeforeEach
    void start() throws IOException {
        ServerCredentials plain = InsecureServerCredentials.create();
        verdict = Verdict.builder().ignoreEnvironment()
                .nodes(startNode(first, plain), startNode(second, plain)).build();
    }

    @AfterEach
    void stop() {
        verdict.close();
        nodes.forEach(Server::shutdownNow);
    }

    @Test
    void holdsUseTls() throws Exception {
        try (TestCluster issuer = TestCluster.startWithTls(1, "")) {
            Path files = issuer.folder();
            Path ca = files.resolve("ca.pem");
            String node = startNode(first, TlsServerCredentials.newBuilder()
                    .keyManager(files.resolve("node-1/node.pem").toFile(), files.resolve("node-1/node.key").toFile())
                    .trustManager(ca.toFile()).clientAuth(TlsServerCredentials.ClientAuth.REQUIRE).build());
            Tls tls = new Tls(ca, files.resolve("admin.pem"), files.resolve("admin.key"), TestCluster.SERVER_NAME);
            try (Verdict secure = Verdict.builder().ignoreEnvironment().nodes(node).tls(tls).build();
                    Transaction slow = secure.transaction()) {
                awaitEquals(true, () -> first.contains(List.of(slow.xid())));
            }
        }
    }

    @Test
    void holdsPauseOnlyForTheNodeThatAsks() throws Exception {
        isFirstOverloaded = true;
        try (Transaction slow = verdict.transaction()) {
            slow.xid();
            awaitEquals(true, () -> second.size() > first.size() + 5);
            int before = first.size();
            awaitEquals(true, () -> first.size() > before);
        }
    }

    @Test
    void quickCommitsAreNotHeld() throws Exception {
        List<UUID> quick = new ArrayList<>();
        while (quick.size() < 50) {
            long startedMs = Calls.nowMillis();
            Transaction transaction = verdict.transaction();
            UUID xid = transaction.xid();
            transaction.commit();
            Thread.sleep(10);
            if (Calls.nowMillis() - startedMs < 400) {
                quick.add(xid);
            }
        }
        try (Transaction slow = verdict.transaction()) {
            awaitEquals(true, () -> first.contains(List.of(slow.xid())));
        }
        assertFalse(first.stream().flatMap(List::stream).anyMatch(quick::contains));
    }

    @Test
    void allNodesGetAllXidsUntilTheHandlesAreDropped() throws Exception {
        List<Transaction> open = new ArrayList<>(Stream.generate(verdict::transaction).limit(4100).toList());
        open.forEach(Transaction::xid);
        for (List<List<UUID>> holds : List.of(first, second)) {
            awaitEquals(4100L, () -> holds.stream().flatMap(List::stream).distinct().count());
            assertTrue(holds.stream().allMatch(xids -> xids.size() <= 4096));
        }
        assertEquals(0x7FD1, open.get(0).xid().getMostSignificantBits() & 0xFFFF);
        open.clear();
        System.gc();
        // So many may linger.
        awaitEquals(1024, () -> first.get(first.size() - 1).size());
    }
}
