package dev.verdict;

import dev.verdict.v1.Ask;
import dev.verdict.v1.OnePhaseRequest;
import dev.verdict.v1.OnePhaseResponse;
import dev.verdict.v1.ParticipantGrpc;
import dev.verdict.v1.PrepareRequest;
import dev.verdict.v1.PrepareResponse;
import dev.verdict.v1.RecoverRequest;
import dev.verdict.v1.RecoverResponse;
import dev.verdict.v1.Reply;
import dev.verdict.v1.SettleRequest;
import dev.verdict.v1.SettleResponse;
import io.grpc.InsecureServerCredentials;
import io.grpc.Server;
import io.grpc.Status;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.ServerCallStreamObserver;
import io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.Map;
import java.util.function.Function;

/**
 * Serves participants to {@code verdict participant check}: on 127.0.0.1, without TLS and without inquiries. For a
 * cluster use {@link Verdict#attach(Map)}.
 */
public final class CheckEndpoint implements ParticipantGrpc.AsyncService {
    private final RunningCalls running;

    private CheckEndpoint(RunningCalls running) {
        this.running = running;
    }

    /** Serves until the process ends or the thread is interrupted. The check's resource is "test" by default. */
    public static void serve(int port, Map<String, ? extends Participant> participants)
            throws IOException, InterruptedException {
        RunningCalls running = new RunningCalls(Map.copyOf(participants), RunningCalls.DEFAULT_THREADS);
        Server server = NettyServerBuilder
                .forAddress(new InetSocketAddress("127.0.0.1", port), InsecureServerCredentials.create())
                .directExecutor().addService(ParticipantGrpc.bindService(new CheckEndpoint(running))).build().start();
        try {
            server.awaitTermination();
        } finally {
            server.shutdownNow();
            running.stop();
        }
    }

    @Override
    public void prepare(PrepareRequest request, StreamObserver<PrepareResponse> caller) {
        submit(Ask.newBuilder().setPrepare(request), Reply::getPrepare, caller);
    }

    @Override
    public void commit(SettleRequest request, StreamObserver<SettleResponse> caller) {
        submit(Ask.newBuilder().setCommit(request), Reply::getSettle, caller);
    }

    @Override
    public void rollback(SettleRequest request, StreamObserver<SettleResponse> caller) {
        submit(Ask.newBuilder().setRollback(request), Reply::getSettle, caller);
    }

    @Override
    public void commitOnePhase(OnePhaseRequest request, StreamObserver<OnePhaseResponse> caller) {
        submit(Ask.newBuilder().setCommitOnePhase(request), Reply::getCommitOnePhase, caller);
    }

    @Override
    public void recover(RecoverRequest request, StreamObserver<RecoverResponse> caller) {
        submit(Ask.newBuilder().setRecover(request), Reply::getRecover, caller);
    }

    private <R> void submit(Ask.Builder ask, Function<Reply, R> body, StreamObserver<R> caller) {
        // Without a handler, the reply to a caller that is gone would throw.
        ((ServerCallStreamObserver<R>) caller).setOnCancelHandler(() -> { });
        running.submit(ask.build(), reply -> {
            if (reply.hasNotAnswered()) {
                caller.onError(Status.UNAVAILABLE.withDescription(reply.getNotAnswered().getText()).asException());
            } else {
                caller.onNext(body.apply(reply));
                caller.onCompleted();
            }
        });
    }
}
