package dev.verdict.spring;

import static dev.verdict.jta.internal.ServiceNames.authority;

import dev.verdict.jta.VerdictTransactionManager;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.function.Supplier;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.core.Ordered;
import org.springframework.http.HttpRequest;
import org.springframework.http.client.ClientHttpRequestExecution;
import org.springframework.http.client.ClientHttpRequestInterceptor;
import org.springframework.http.client.ClientHttpResponse;
import org.springframework.util.function.SingletonSupplier;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestTemplate;

/** Takes the thread's transaction along with the requests to the hosts in {@code verdict.services}. */
final class ListedServices implements ClientHttpRequestInterceptor, Ordered {
    private final VerdictProperties properties;
    /** A client may be made before the manager. */
    private final Supplier<VerdictTransactionManager> manager;

    ListedServices(BeanFactory beans) {
        properties = beans.getBean(VerdictProperties.class);
        manager = SingletonSupplier.of(() -> beans.getBean(VerdictTransactionManager.class));
    }

    /** An interceptor makes a client keep the bodies of its requests in memory, so none is added without need. */
    private boolean isNeeded() {
        return !properties.services().isEmpty() && !properties.testMode();
    }

    /** It comes first, because a load balancer's interceptor replaces the service's name. */
    private void addTo(List<ClientHttpRequestInterceptor> interceptors) {
        interceptors.removeIf(ListedServices.class::isInstance);
        interceptors.add(0, this);
    }

    @Override
    public int getOrder() {
        return HIGHEST_PRECEDENCE;
    }

    void addTo(RestTemplate template) {
        if (isNeeded()) {
            List<ClientHttpRequestInterceptor> interceptors = new ArrayList<>(template.getInterceptors());
            addTo(interceptors);
            template.setInterceptors(interceptors);
        }
    }

    void addTo(RestClient.Builder builder) {
        if (isNeeded()) {
            builder.requestInterceptors(this::addTo);
        }
    }

    RestClient addTo(RestClient client) {
        return isNeeded() ? client.mutate().requestInterceptors(this::addTo).build() : client;
    }

    Object followCircuitBreakers(Object factory) {
        return isNeeded() ? CircuitBreakerRun.watch(factory, manager) : factory;
    }

    @Override
    public ClientHttpResponse intercept(HttpRequest request, byte[] body, ClientHttpRequestExecution next)
            throws IOException {
        String service = authority(request.getURI().toString());
        if (!properties.listsService(service)) {
            return next.execute(request, body);
        }
        return CircuitBreakerRun.send(service, () -> new SpringExchange(request, body, next).run(manager.get(), false));
    }
}
