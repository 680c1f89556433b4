package dev.verdict.quarkus.internal.rest;

import dev.verdict.quarkus.VerdictConfig;
import io.quarkus.arc.Arc;
import jakarta.ws.rs.client.ClientRequestFilter;
import jakarta.ws.rs.client.ClientResponseFilter;
import java.util.List;
import java.util.Map;
import org.eclipse.microprofile.rest.client.RestClientBuilder;
import org.eclipse.microprofile.rest.client.spi.RestClientListener;

/** Adds the filter to each REST client, whether it is injected or comes from a builder. */
public final class ListedClients implements RestClientListener {
    @Override
    public void onNewClient(Class<?> client, RestClientBuilder builder) {
        VerdictConfig config = Arc.container().select(VerdictConfig.class).get();
        List<String> services = config.services().orElse(List.of());
        if (!services.isEmpty() && !config.testMode()) {
            // It comes first both ways. A later filter may run in another thread, or see a load balancer's address.
            builder.register(new CallFilter(client, services),
                    Map.of(ClientRequestFilter.class, Integer.MIN_VALUE,
                            ClientResponseFilter.class, Integer.MAX_VALUE));
        }
    }
}
