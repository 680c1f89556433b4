package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.OutgoingCall;
import dev.verdict.jta.VerdictTransactionManager;
import java.io.IOException;
import org.springframework.http.HttpRequest;
import org.springframework.http.HttpStatusCode;
import org.springframework.http.client.ClientHttpRequestExecution;
import org.springframework.http.client.ClientHttpRequestInterceptor;
import org.springframework.http.client.ClientHttpResponse;
import org.springframework.transaction.IllegalTransactionStateException;

/** A bean that takes the thread's transaction to services with {@code verdict.join-http-calls}. */
public final class VerdictHttp {
    private final VerdictTransactionManager manager;

    VerdictHttp(VerdictTransactionManager manager) {
        this.manager = manager;
    }

    /**
     * For a RestClient or RestTemplate that calls only your own services. In a thread without a transaction it throws
     * {@link IllegalTransactionStateException}, and sends nothing.
     */
    public ClientHttpRequestInterceptor interceptor() {
        return (request, body, next) -> intercept(request, body, next, true);
    }

    /** Like {@link #interceptor}, but sends the request of a thread without a transaction, which commits by itself. */
    public ClientHttpRequestInterceptor optionalInterceptor() {
        return (request, body, next) -> intercept(request, body, next, false);
    }

    private ClientHttpResponse intercept(HttpRequest request, byte[] body, ClientHttpRequestExecution next,
            boolean isMandatory) throws IOException {
        OutgoingCall call = Calls.beginHttp(manager, request.getURI(), isMandatory);
        if (call == null) {
            return next.execute(request, body);
        }
        ClientHttpResponse response = null;
        HttpStatusCode status;
        try {
            call.headers().forEach(request.getHeaders()::set);
            response = next.execute(request, body);
            status = response.getStatusCode();
        } catch (IOException | RuntimeException | Error error) {
            call.fail(error);
            if (response != null) {
                response.close();
            }
            throw error;
        }
        Calls.endHttp(call, status.value(), response.getHeaders().getFirst(IncomingCall.VOTES), response);
        return response;
    }
}
