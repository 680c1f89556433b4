package dev.verdict;

import static org.junit.jupiter.api.Assertions.assertEquals;

import dev.verdict.v1.GetRequest;
import dev.verdict.v1.TransactionStatus;
import dev.verdict.v1.TransactionsGrpc;
import io.grpc.InsecureServerCredentials;
import io.grpc.Metadata;
import io.grpc.Server;
import io.grpc.ServerCall;
import io.grpc.ServerCallHandler;
import io.grpc.ServerInterceptor;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.StreamObserver;
import java.net.InetSocketAddress;
import java.util.HexFormat;
import java.util.concurrent.atomic.AtomicReference;
import org.junit.jupiter.api.Test;

class ClusterHeaderTest {
    @Test
    void callsNameTheExpectedCluster() throws Exception {
        AtomicReference<String> header = new AtomicReference<>();
        Server node = NettyServerBuilder
                .forAddress(new InetSocketAddress("127.0.0.1", 0), InsecureServerCredentials.create())
                .addService(new TransactionsGrpc.TransactionsImplBase() {
                    @Override
                    public void get(GetRequest request, StreamObserver<TransactionStatus> caller) {
                        caller.onNext(TransactionStatus.getDefaultInstance());
                        caller.onCompleted();
                    }
                })
                .intercept(new ServerInterceptor() {
                    @Override
                    public <Q, R> ServerCall.Listener<Q> interceptCall(
                            ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
                        header.set(headers.get(Channels.header("verdict-cluster")));
                        return next.startCall(call, headers);
                    }
                }).build().start();
        String first = "0000000000000000000000000000000a";
        String second = "5f0c8e21d4b94a7e93ab6c0d17e2f845";
        try (Verdict verdict = Verdict.builder().ignoreEnvironment().nodes("127.0.0.1:" + node.getPort())
                .expectedCluster(HexFormat.of().parseHex(first)).build()) {
            verdict.get(Xids.next());
            assertEquals(first, header.get());
            verdict.expectCluster(HexFormat.of().parseHex(second));
            verdict.get(Xids.next());
            assertEquals(second, header.get());
        } finally {
            node.shutdownNow();
        }
    }
}
