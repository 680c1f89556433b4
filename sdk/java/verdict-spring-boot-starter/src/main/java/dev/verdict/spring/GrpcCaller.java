package dev.verdict.spring;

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
import java.util.Optional;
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
        OutgoingCall call;
        try {
            call = OutgoingCall.begin(manager, method.getFullMethodName()).orElse(null);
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
        };
    }

    private static Status end(OutgoingCall call, Status status, String votes) {
        if (votes == null && !status.isOk()) {
            return status.augmentDescription(call.fail(status.asException()));
        }
        Optional<String> problem = call.end(votes);
        if (call.isConflict()) {
            String why = problem.orElseThrow();
            return Status.ABORTED.withDescription(why).withCause(new CannotAcquireLockException(why));
        }
        return problem.filter(why -> status.isOk()).map(Status.ABORTED::withDescription).orElse(status);
    }
}
