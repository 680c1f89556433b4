package dev.verdict.quarkus.internal.rest;

import dev.verdict.jta.OutgoingCall;
import dev.verdict.quarkus.internal.NarayanaHost;
import dev.verdict.quarkus.internal.OnlyResource;
import jakarta.annotation.Priority;
import jakarta.interceptor.AroundInvoke;
import jakarta.interceptor.Interceptor;
import jakarta.interceptor.InterceptorBinding;
import jakarta.interceptor.InvocationContext;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/**
 * An open circuit breaker sends nothing, and after its fallback half of the transaction would commit. So a method of a
 * listed REST client that has fault tolerance must begin a call. This runs just outside of that interceptor.
 */
@Interceptor
@UnsentCalls.Watched
@Priority(Interceptor.Priority.PLATFORM_AFTER)
public class UnsentCalls {
    /** The build adds it to those methods. */
    @InterceptorBinding
    @Retention(RetentionPolicy.RUNTIME)
    public @interface Watched {
    }

    /** A client's host shows only in its requests. No circuit opens before the first one. */
    private static final Set<Class<?>> LISTED = ConcurrentHashMap.newKeySet();

    private final NarayanaHost host;

    UnsentCalls(NarayanaHost host) {
        this.host = host;
    }

    static void watch(Class<?> client) {
        LISTED.add(client);
    }

    @AroundInvoke
    Object requireCall(InvocationContext invocation) throws Exception {
        Optional<Class<?>> client = LISTED.stream().filter(each -> each.isInstance(invocation.getTarget())).findAny();
        Optional<OnlyResource> transaction = client.flatMap(_ -> host.current());
        if (transaction.isEmpty()) {
            return invocation.proceed();
        }
        int before = transaction.get().countCalls();
        try {
            return invocation.proceed();
        } finally {
            if (transaction.get().countCalls() == before) {
                OutgoingCall.giveUp(host.manager(), client.get().getName(), "its method ended before it had sent the "
                        + "call, as with an open circuit breaker, or with fault tolerance on an asynchronous method");
            }
        }
    }
}
