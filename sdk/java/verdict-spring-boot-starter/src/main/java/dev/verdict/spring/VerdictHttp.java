package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import org.springframework.http.client.ClientHttpRequestInterceptor;
import org.springframework.transaction.IllegalTransactionStateException;

/** A bean that takes the thread's transaction along with the calls of one client. */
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
        return (request, body, next) -> new SpringExchange(request, body, next).run(manager, true);
    }

    /** Like {@link #interceptor}, but sends the request of a thread without a transaction, which commits by itself. */
    public ClientHttpRequestInterceptor optionalInterceptor() {
        return (request, body, next) -> new SpringExchange(request, body, next).run(manager, false);
    }
}
