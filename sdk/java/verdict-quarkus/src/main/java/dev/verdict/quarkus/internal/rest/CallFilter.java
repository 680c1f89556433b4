package dev.verdict.quarkus.internal.rest;

import dev.verdict.jta.OutgoingCall;
import dev.verdict.jta.internal.ServiceNames;
import dev.verdict.quarkus.internal.ListedServices;
import dev.verdict.quarkus.internal.NarayanaHost;
import dev.verdict.quarkus.internal.OnlyResource;
import io.quarkus.arc.Arc;
import jakarta.transaction.RollbackException;
import jakarta.ws.rs.ProcessingException;
import jakarta.ws.rs.client.ClientRequestContext;
import jakarta.ws.rs.client.ClientRequestFilter;
import jakarta.ws.rs.client.ClientResponseContext;
import java.util.Arrays;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import org.eclipse.microprofile.rest.client.inject.RegisterRestClient;
import org.jboss.resteasy.reactive.client.impl.ClientRequestContextImpl;
import org.jboss.resteasy.reactive.client.impl.RestClientRequestContext;
import org.jboss.resteasy.reactive.client.spi.ResteasyReactiveClientRequestContext;
import org.jboss.resteasy.reactive.client.spi.ResteasyReactiveClientResponseFilter;

/** Takes the thread's transaction along with one client's requests to the services in {@code verdict.services}. */
final class CallFilter implements ClientRequestFilter, ResteasyReactiveClientResponseFilter {
    private static final String EXCHANGE = Exchange.class.getName();

    private final Class<?> client;

    CallFilter(Class<?> client) {
        this.client = client;
        if (isListedByKey()) {
            UnsentCalls.watch(client);
        }
    }

    private boolean isListedByKey() {
        RegisterRestClient registered = client.getAnnotation(RegisterRestClient.class);
        return registered != null && ListedServices.hasClient(registered.configKey());
    }

    @Override
    public void filter(ClientRequestContext request) {
        String service = ServiceNames.authority(request.getUri().toString());
        if (!isListedByKey() && !ListedServices.hasAddress(service)) {
            return;
        }
        UnsentCalls.watch(client);
        NarayanaHost host = Arc.container().select(NarayanaHost.class).get();
        Optional<OnlyResource> transaction = host.current();
        if (transaction.isEmpty()) {
            return;
        }
        transaction.get().recordReplies();
        OutgoingCall call = begin(host, service, request);
        call.headers().forEach(request.getHeaders()::putSingle);
        RestClientRequestContext context = ((ClientRequestContextImpl) request).getRestClientRequestContext();
        Exchange exchange = new Exchange(call, context);
        request.setProperty(EXCHANGE, exchange);
        // No filter sees a request that fails without a reply.
        CompletableFuture<?> result = context.getResult();
        CompletableFuture<?> recorded = result.handleAsync((_, error) -> {
            exchange.endUnlessEnded(error);
            return null;
        }, Thread::startVirtualThread);
        transaction.get().add(new OnlyResource.Call(result, recorded));
    }

    /** In a thread of its own: all of Quarkus's workers may be waiting for their calls. */
    @Override
    public void filter(ResteasyReactiveClientRequestContext request, ClientResponseContext response) {
        if (!(request.getProperty(EXCHANGE) instanceof Exchange exchange) || !exchange.hasWholeReply()) {
            return;
        }
        request.removeProperty(EXCHANGE);
        request.suspend();
        CompletableFuture.supplyAsync(exchange::endWithReply, Thread::startVirtualThread)
                .exceptionally(error -> Optional.of(new ProcessingException(error)))
                .thenAccept(problem -> request.getContext()
                        .runOnContext(_ -> problem.ifPresentOrElse(request::resume, request::resume)));
    }

    private static OutgoingCall begin(NarayanaHost host, String service, ClientRequestContext request) {
        List<Object> identity = Arrays.asList(request.getMethod(), request.getUri(), request.getEntity());
        try {
            return OutgoingCall.begin(host.manager(), service, identity).orElseThrow();
        } catch (RollbackException error) {
            throw new ProcessingException("did not call " + service + ": " + error.getMessage(), error);
        }
    }
}
