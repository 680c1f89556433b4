package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.OutgoingCall.Reply;
import dev.verdict.jta.VerdictTransactionManager;
import io.grpc.ForwardingServerCall.SimpleForwardingServerCall;
import io.grpc.ForwardingServerCallListener.SimpleForwardingServerCallListener;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.ServerCall;
import io.grpc.ServerCallHandler;
import io.grpc.ServerInterceptor;
import io.grpc.Status;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.function.Function;

/** Runs a unary gRPC method in its caller's transaction, and holds the reply back until the work is prepared. */
final class GrpcCallee implements ServerInterceptor {
    private static final Logger LOG = System.getLogger(GrpcCallee.class.getName());

    private final VerdictTransactionManager manager;

    GrpcCallee(VerdictTransactionManager manager) {
        this.manager = manager;
    }

    @Override
    public <Q, R> ServerCall.Listener<Q> interceptCall(
            ServerCall<Q, R> call, Metadata metadata, ServerCallHandler<Q, R> next) {
        Function<String, List<String>> headers = name -> {
            List<String> values = new ArrayList<>();
            Optional.ofNullable(metadata.getAll(VerdictGrpc.key(name))).ifPresent(all -> all.forEach(values::add));
            return values;
        };
        if (!IncomingCall.hasContext(headers)) {
            return next.startCall(call, metadata);
        }
        HeldReply<Q, R> reply = new HeldReply<>(call);
        if (call.getMethodDescriptor().getType() != MethodDescriptor.MethodType.UNARY) {
            IncomingCall incoming = Calls.join(manager, headers);
            incoming.setRollbackOnly("a call in a transaction cannot be a stream");
            reply.send(incoming);
            return new ServerCall.Listener<>() { };
        }
        return new SimpleForwardingServerCallListener<>(next.startCall(reply, metadata)) {
            /** gRPC runs a unary method here. */
            @Override
            public void onHalfClose() {
                if (reply.hold()) {
                    serve(Calls.join(manager, headers), reply, super::onHalfClose);
                }
            }
        };
    }

    private static void serve(IncomingCall incoming, HeldReply<?, ?> reply, Runnable method) {
        try {
            if (incoming.refusal().isEmpty()) {
                method.run();
            }
        } catch (Exception | Error error) {
            incoming.setRollbackOnly("the call failed with " + error.getClass().getName());
            incoming.prepare();
            if (!incoming.isConflict()) {
                // gRPC, or an interceptor that maps exceptions, closes the call. Without votes the caller rolls back.
                throw error;
            }
        }
        reply.send(incoming);
    }

    private static final class HeldReply<Q, R> extends SimpleForwardingServerCall<Q, R> {
        private final List<Runnable> parts = new ArrayList<>();
        /** Null until the method runs. */
        private Thread owner;
        private Status status;
        private Metadata trailers = new Metadata();

        HeldReply(ServerCall<Q, R> call) {
            super(call);
        }

        /** Returns false if another interceptor has closed the call. */
        synchronized boolean hold() {
            owner = Thread.currentThread();
            return status == null;
        }

        @Override
        public synchronized void sendHeaders(Metadata headers) {
            parts.add(() -> super.sendHeaders(headers));
        }

        @Override
        public synchronized void sendMessage(R message) {
            parts.add(() -> super.sendMessage(message));
        }

        @Override
        public synchronized void close(Status last, Metadata metadata) {
            if (owner == null) {
                status = last;
                super.close(last, metadata);
            } else if (owner == Thread.currentThread()) {
                status = last;
                trailers = metadata;
            } else {
                LOG.log(Level.WARNING, "dropped the reply of " + getMethodDescriptor().getFullMethodName()
                        + " from another thread, whose work was not part of the caller's transaction");
            }
        }

        synchronized void send(IncomingCall incoming) {
            if (status == null) {
                incoming.setRollbackOnly("a call in a transaction cannot be asynchronous");
            } else if (VerdictGrpc.judge(status) == Reply.FAILURE) {
                incoming.setRollbackOnly("the call ended with " + status.getCode());
            }
            VerdictGrpc.replace(trailers, IncomingCall.VOTES, incoming.prepare());
            if (incoming.refusal().isPresent() && (status == null || status.isOk())) {
                Status code = incoming.isMalformed() ? Status.INVALID_ARGUMENT : Status.ABORTED;
                super.close(code.withDescription(incoming.refusal().get()), trailers);
            } else {
                parts.forEach(Runnable::run);
                super.close(status, trailers);
            }
        }
    }
}
