package dev.verdict.spring;

import com.google.protobuf.MessageLite;
import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.OutgoingCall;
import dev.verdict.jta.VerdictTransactionManager;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import jakarta.transaction.RollbackException;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CopyOnWriteArrayList;
import org.springframework.dao.CannotAcquireLockException;

/** Sends the context with a gRPC call, and takes the votes from its trailers. */
final class GrpcCaller implements ClientInterceptor {
    private final VerdictTransactionManager manager;
    private final boolean isMandatory;

    GrpcCaller(VerdictTransactionManager manager, boolean isMandatory) {
        this.manager = manager;
        this.isMandatory = isMandatory;
    }

    @Override
    public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
        if (isMandatory && manager.getTransaction() == null) {
            throw Status.FAILED_PRECONDITION
                    .withDescription(Calls.describeMissingTransaction(method.getFullMethodName()))
                    .asRuntimeException();
        }
        // The message is added when it is sent.
        List<Object> request = new CopyOnWriteArrayList<>(List.of(method.getFullMethodName()));
        OutgoingCall call;
        try {
            call = OutgoingCall.begin(manager, method.getFullMethodName(), request).orElse(null);
        } catch (RollbackException error) {
            throw Status.ABORTED.withDescription(error.getMessage()).withCause(error).asRuntimeException();
        }
        ClientCall<Q, R> plain = next.newCall(method, options);
        return call == null ? plain : new SimpleForwardingClientCall<>(plain) {
            @Override
            public void start(Listener<R> listener, Metadata headers) {
                call.headers().forEach((name, value) -> VerdictGrpc.replace(headers, name, value));
                super.start(new SimpleForwardingClientCallListener<>(listener) {
                    @Override
                    public void onClose(Status status, Metadata trailers) {
                        super.onClose(end(call, status, trailers.get(VerdictGrpc.key(IncomingCall.VOTES))), trailers);
                    }
                }, headers);
            }

            @Override
            public void sendMessage(Q message) {
                // Another kind of message may be changed and sent again, and would still equal itself.
                request.add(message instanceof MessageLite ? message : new Object());
                super.sendMessage(message);
            }
        };
    }

    private static Status end(OutgoingCall call, Status status, String votes) {
        boolean hasReply = votes != null || status.isOk();
        Optional<String> problem = hasReply ? call.end(votes, VerdictGrpc.judge(status))
                : Optional.of(call.fail(status.asException()));
        if (call.isConflict()) {
            String why = problem.orElseThrow();
            return Status.ABORTED.withDescription(why).withCause(new CannotAcquireLockException(why));
        }
        if (call.isAbortedByCluster()) {
            return Status.ABORTED.withDescription(problem.orElseThrow());
        }
        if (!hasReply) {
            return status.augmentDescription(problem.orElseThrow());
        }
        return problem.filter(why -> status.isOk()).map(Status.ABORTED::withDescription).orElse(status);
    }
}
