package dev.verdict.quarkus.internal.rest;

import jakarta.ws.rs.client.Client;
import jakarta.ws.rs.client.ClientBuilder;
import jakarta.ws.rs.client.ClientRequestFilter;
import jakarta.ws.rs.client.ClientResponseFilter;
import java.util.Map;
import org.eclipse.microprofile.rest.client.RestClientBuilder;
import org.eclipse.microprofile.rest.client.spi.RestClientListener;

/** Adds the filter to each REST client: an injected interface, one from a builder, or a plain {@link Client}. */
public final class ListedClients implements RestClientListener {
    /** It comes first both ways. A later filter may run in another thread, or see a load balancer's address. */
    private static final Map<Class<?>, Integer> FIRST =
            Map.of(ClientRequestFilter.class, Integer.MIN_VALUE, ClientResponseFilter.class, Integer.MAX_VALUE);

    @Override
    public void onNewClient(Class<?> client, RestClientBuilder builder) {
        builder.register(new CallFilter(client), FIRST);
    }

    /** Runs at the start of Quarkus's {@link ClientBuilder#build}. The builder of an interface has its filter. */
    public static void addFilter(ClientBuilder builder) {
        if (!builder.getConfiguration().isRegistered(CallFilter.class)) {
            builder.register(new CallFilter(Client.class), FIRST);
        }
    }
}
