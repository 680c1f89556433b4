package dev.verdict.spring;

import dev.verdict.jta.OutgoingCall.Reply;
import dev.verdict.jta.VerdictTransactionManager;
import io.grpc.ClientInterceptor;
import io.grpc.Metadata;
import io.grpc.ServerInterceptor;
import io.grpc.Status;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.transaction.jta.JtaTransactionManager;

/** A bean with the interceptors that take a transaction along with unary gRPC calls. */
public final class VerdictGrpc {
    private final VerdictTransactionManager manager;
    private final ListableBeanFactory beans;

    VerdictGrpc(VerdictTransactionManager manager, ListableBeanFactory beans) {
        this.manager = manager;
        this.beans = beans;
    }

    /** For a channel to one of your own services. A thread without a transaction gets FAILED_PRECONDITION. */
    public ClientInterceptor clientInterceptor() {
        return new GrpcCaller(manager, true);
    }

    /** Like {@link #clientInterceptor}, but makes a call without a transaction too, which commits by itself. */
    public ClientInterceptor optionalClientInterceptor() {
        return new GrpcCaller(manager, false);
    }

    /** Runs each call that has a context in its caller's transaction. Authenticate the caller before it. */
    public ServerInterceptor serverInterceptor() {
        Calls.requireStartersManager(beans.getBeanProvider(JtaTransactionManager.class));
        DeferredCaches.requireChoice(beans);
        return new GrpcCallee(manager);
    }

    static Reply judge(Status status) {
        return switch (status.getCode()) {
            case OK -> Reply.SUCCESS;
            case CANCELLED, UNKNOWN, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED, ABORTED, UNIMPLEMENTED, INTERNAL,
                    UNAVAILABLE, DATA_LOSS -> Reply.FAILURE;
            case INVALID_ARGUMENT, NOT_FOUND, ALREADY_EXISTS, PERMISSION_DENIED, FAILED_PRECONDITION, OUT_OF_RANGE,
                    UNAUTHENTICATED -> Reply.ERROR;
        };
    }

    static Metadata.Key<String> key(String name) {
        return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
    }

    static void replace(Metadata metadata, String name, String value) {
        metadata.discardAll(key(name));
        metadata.put(key(name), value);
    }
}
