package dev.verdict.jta;

import com.google.protobuf.Any;
import com.google.protobuf.ByteString;
import dev.verdict.Xids;
import dev.verdict.v1.BeginRequest;
import dev.verdict.v1.CheckDatabaseRequest;
import dev.verdict.v1.CheckDatabaseResponse;
import dev.verdict.v1.ClusterStatusRequest;
import dev.verdict.v1.ClusterStatusResponse;
import dev.verdict.v1.CommitRequest;
import dev.verdict.v1.DatabasesGrpc;
import dev.verdict.v1.ErrorDetail;
import dev.verdict.v1.GetRequest;
import dev.verdict.v1.OperatorGrpc;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.RollbackRequest;
import dev.verdict.v1.RunSagaRequest;
import dev.verdict.v1.State;
import dev.verdict.v1.TransactionStatus;
import dev.verdict.v1.TransactionsGrpc;
import io.grpc.ForwardingServerCall.SimpleForwardingServerCall;
import io.grpc.InsecureServerCredentials;
import io.grpc.Metadata;
import io.grpc.Server;
import io.grpc.ServerCall;
import io.grpc.ServerCallHandler;
import io.grpc.ServerInterceptor;
import io.grpc.ServerInterceptors;
import io.grpc.Status;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CopyOnWriteArrayList;

/** A scripted node of a cluster that was just restored. It commits whatever is not frozen. */
final class RestoredNode extends TransactionsGrpc.TransactionsImplBase implements ServerInterceptor, AutoCloseable {
    static final ErrorDetail INTERRUPTED = ErrorDetail.newBuilder().setCode(ErrorDetail.Code.INTERRUPTED).build();
    static final ErrorDetail FROZEN = INTERRUPTED.toBuilder().setFrozen(true).build();
    private static final String ID = "07".repeat(16);

    final List<UUID> xids = new CopyOnWriteArrayList<>();
    /** The details with which the next calls fail, all with one text. */
    final List<ErrorDetail> errors = new CopyOnWriteArrayList<>();
    volatile long frozenBeforeMs = System.currentTimeMillis() + 290_000;
    volatile String header = frozenBeforeMs + "," + frozenBeforeMs;
    volatile CommitRequest lastCommit;
    private final Server server;

    RestoredNode() throws IOException {
        server = NettyServerBuilder
                .forAddress(new InetSocketAddress("127.0.0.1", 0), InsecureServerCredentials.create())
                .addService(ServerInterceptors.intercept(this, this))
                .addService(new OperatorGrpc.OperatorImplBase() {
                    @Override
                    public void clusterStatus(ClusterStatusRequest request, StreamObserver<ClusterStatusResponse> to) {
                        to.onNext(ClusterStatusResponse.newBuilder().setCluster(ByteString.fromHex(ID)).build());
                        to.onCompleted();
                    }
                })
                .addService(new DatabasesGrpc.DatabasesImplBase() {
                    @Override
                    public void checkDatabase(CheckDatabaseRequest request, StreamObserver<CheckDatabaseResponse> to) {
                        to.onNext(CheckDatabaseResponse.getDefaultInstance());
                        to.onCompleted();
                    }
                }).build().start();
    }

    String address() {
        return "127.0.0.1:" + server.getPort();
    }

    private Metadata withDate(Metadata metadata) {
        metadata.put(Metadata.Key.of("verdict-xid-date", Metadata.ASCII_STRING_MARSHALLER), header);
        return metadata;
    }

    @Override
    public <Q, R> ServerCall.Listener<Q> interceptCall(
            ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
        return next.startCall(new SimpleForwardingServerCall<>(call) {
            @Override
            public void sendHeaders(Metadata sent) {
                super.sendHeaders(withDate(sent));
            }
        }, headers);
    }

    private void answer(ByteString xid, long postdatedMs, StreamObserver<TransactionStatus> caller) {
        xids.add(Xids.fromBytes(xid));
        if (!errors.isEmpty() || Xids.timeMillis(Xids.fromBytes(xid)) - postdatedMs < frozenBeforeMs) {
            ErrorDetail detail = errors.isEmpty() ? FROZEN : errors.remove(0);
            Metadata trailers = withDate(new Metadata());
            trailers.put(Metadata.Key.of("grpc-status-details-bin", Metadata.BINARY_BYTE_MARSHALLER),
                    com.google.rpc.Status.newBuilder().addDetails(Any.pack(detail)).build().toByteArray());
            caller.onError(Status.UNAVAILABLE.withDescription("FROZEN: restored").asException(trailers));
        } else {
            caller.onNext(TransactionStatus.newBuilder().setXid(xid).setOutcome(Outcome.COMMITTED).build());
            caller.onCompleted();
        }
    }

    @Override
    public void begin(BeginRequest request, StreamObserver<TransactionStatus> caller) {
        answer(request.getXid(), 0, caller);
    }

    @Override
    public void commit(CommitRequest request, StreamObserver<TransactionStatus> caller) {
        lastCommit = request;
        answer(request.getXid(), 0, caller);
    }

    @Override
    public void rollback(RollbackRequest request, StreamObserver<TransactionStatus> caller) {
        answer(request.getXid(), 0, caller);
    }

    @Override
    public void get(GetRequest request, StreamObserver<TransactionStatus> caller) {
        boolean isFrozen = Xids.timeMillis(Xids.fromBytes(request.getXid())) < frozenBeforeMs;
        caller.onNext(TransactionStatus.newBuilder().setState(isFrozen ? State.VOTING : State.UNKNOWN).build());
        caller.onCompleted();
    }

    @Override
    public void runSaga(RunSagaRequest request, StreamObserver<TransactionStatus> caller) {
        answer(request.getXid(), request.getTimeLimitMs(), caller);
    }

    @Override
    public void close() {
        server.shutdownNow();
    }
}
