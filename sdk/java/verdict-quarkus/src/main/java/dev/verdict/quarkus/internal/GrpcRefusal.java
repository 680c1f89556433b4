package dev.verdict.quarkus.internal;

import dev.verdict.jta.OutgoingCall;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.quarkus.arc.Arc;
import io.quarkus.grpc.runtime.config.GrpcClientConfiguration;
import io.quarkus.grpc.runtime.config.GrpcConfiguration;
import java.util.ArrayList;
import java.util.List;

/** A gRPC call carries no transaction, so a listed service would commit alone. The transaction aborts instead. */
public record GrpcRefusal(String client, String address) implements ClientInterceptor {
    private static final String REASON = "its gRPC client is in verdict.services, and gRPC calls cannot join a "
            + "transaction in Quarkus: use a REST client. If the call may commit by itself, make it outside of the "
            + "transaction, or list neither this client's name nor its address";

    /** Runs where Quarkus gathers the interceptors of a client's channel. The last one sees a call first. */
    public static List<ClientInterceptor> addTo(List<ClientInterceptor> others, String client) {
        GrpcClientConfiguration settings = Arc.container().select(GrpcConfiguration.class).get().clients().get(client);
        List<ClientInterceptor> all = new ArrayList<>(others);
        all.add(new GrpcRefusal(client, settings.host() + ":" + settings.port()));
        return all;
    }

    @Override
    public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
        if (ListedServices.hasClient(client) || ListedServices.hasAddress(address)) {
            refuseInTransaction();
        }
        return next.newCall(method, options);
    }

    private void refuseInTransaction() {
        NarayanaHost host = Arc.container().select(NarayanaHost.class).get();
        if (host.current().isEmpty()) {
            return;
        }
        String service = client + " at " + address;
        OutgoingCall.giveUp(host.manager(), service, REASON);
        throw Status.FAILED_PRECONDITION.withDescription("did not call " + service + ": " + REASON)
                .asRuntimeException();
    }
}
