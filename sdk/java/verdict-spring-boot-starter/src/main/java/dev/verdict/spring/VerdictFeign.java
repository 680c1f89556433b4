package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.OutgoingCall;
import dev.verdict.jta.VerdictTransactionManager;
import feign.Capability;
import feign.Client;
import feign.Request;
import feign.Response;
import java.io.IOException;
import java.net.URI;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;

/**
 * Takes the thread's transaction along with the calls of a Feign client. Declare it as a bean in the configuration of a
 * {@code @FeignClient}, or pass it to {@code addCapability}. Use it only for your own services.
 */
public final class VerdictFeign implements Capability {
    private final VerdictTransactionManager manager;
    private final boolean isMandatory;

    private VerdictFeign(VerdictTransactionManager manager, boolean isMandatory) {
        this.manager = Objects.requireNonNull(manager);
        this.isMandatory = isMandatory;
    }

    /** In a thread without a transaction, a call throws IllegalTransactionStateException, and sends nothing. */
    public static Capability capability(VerdictTransactionManager manager) {
        return new VerdictFeign(manager, true);
    }

    /** Like {@link #capability}, but sends the call of a thread without a transaction, which commits by itself. */
    public static Capability optionalCapability(VerdictTransactionManager manager) {
        return new VerdictFeign(manager, false);
    }

    @Override
    public Client enrich(Client next) {
        return (request, options) -> execute(next, request, options);
    }

    private Response execute(Client next, Request request, Request.Options options) throws IOException {
        // Feign accepts paths and queries that a URI does not.
        URI service = URI.create(request.url().replaceFirst("(?s)(//[^/?#]*).*", "$1"));
        if (isMandatory && manager.getTransaction() == null) {
            // A fallback hides the exception.
            System.getLogger(VerdictFeign.class.getName()).log(System.Logger.Level.WARNING, "refused a call to "
                    + service.getHost() + " in a thread without a transaction. With a circuit breaker, set "
                    + "spring.cloud.circuitbreaker.resilience4j.disable-thread-pool=true, and with a bulkhead also "
                    + "spring.cloud.circuitbreaker.resilience4j.enableSemaphoreDefaultBulkhead=true");
        }
        OutgoingCall call = Calls.beginHttp(manager, service, isMandatory);
        if (call == null) {
            return next.execute(request, options);
        }
        Response response;
        try {
            Map<String, Collection<String>> headers = new TreeMap<>(String.CASE_INSENSITIVE_ORDER);
            headers.putAll(request.headers());
            call.headers().forEach((name, value) -> headers.put(name, List.of(value)));
            response = next.execute(Request.create(request.httpMethod(), request.url(), headers, request.body(),
                    request.charset(), request.requestTemplate()), options);
        } catch (IOException | RuntimeException | Error error) {
            call.fail(error);
            throw error;
        }
        String votes = response.headers().getOrDefault(IncomingCall.VOTES, List.of()).stream().findFirst().orElse(null);
        Calls.endHttp(call, response.status(), votes, response);
        return response;
    }
}
