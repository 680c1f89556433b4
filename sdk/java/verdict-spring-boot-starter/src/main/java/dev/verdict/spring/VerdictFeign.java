package dev.verdict.spring;

import static dev.verdict.jta.internal.ServiceNames.authority;

import dev.verdict.jta.VerdictTransactionManager;
import feign.Capability;
import feign.Client;
import feign.InvocationHandlerFactory;
import feign.InvocationHandlerFactory.MethodHandler;
import feign.Request;
import feign.Response;
import feign.Target;
import java.io.IOException;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Objects;
import java.util.function.Predicate;
import org.springframework.core.Ordered;

/**
 * Takes the thread's transaction along with the calls of a Feign client. The starter has a bean of this class for the
 * services in {@code verdict.services}. For all calls of one client, declare a {@link #capability} as a bean in the
 * configuration of its {@code @FeignClient}, or pass one to {@code addCapability}. Use it only for your own services.
 */
public final class VerdictFeign implements Capability, Ordered {
    private final VerdictTransactionManager manager;
    private final boolean isMandatory;
    /** Takes a client's name, or a host with its port. */
    private final Predicate<String> joins;

    VerdictFeign(VerdictTransactionManager manager, boolean isMandatory, Predicate<String> joins) {
        this.manager = Objects.requireNonNull(manager);
        this.isMandatory = isMandatory;
        this.joins = joins;
    }

    /** In a thread without a transaction, a call throws IllegalTransactionStateException, and sends nothing. */
    public static Capability capability(VerdictTransactionManager manager) {
        return new VerdictFeign(manager, true, service -> true);
    }

    /** Like {@link #capability}, but sends the call of a thread without a transaction, which commits by itself. */
    public static Capability optionalCapability(VerdictTransactionManager manager) {
        return new VerdictFeign(manager, false, service -> true);
    }

    /** Spring Cloud's cache then wraps this capability. Within it, a hit would look like an open circuit. */
    @Override
    public int getOrder() {
        return HIGHEST_PRECEDENCE;
    }

    private boolean joins(Target<?> target) {
        return joins.test(target.name())
                || target instanceof Target.HardCodedTarget && joins.test(authority(target.url()));
    }

    private boolean joins(Request request) {
        Target<?> target = request.requestTemplate() == null ? null : request.requestTemplate().feignTarget();
        return target != null && joins(target) || joins.test(authority(request.url()));
    }

    @Override
    public InvocationHandlerFactory enrich(InvocationHandlerFactory next) {
        return (target, dispatch) -> {
            if (!joins(target)) {
                return next.create(target, dispatch);
            }
            Map<Method, MethodHandler> watched = new LinkedHashMap<>();
            dispatch.forEach((method, handler) ->
                    watched.put(method, arguments -> FeignMethodCall.dispatch(handler, arguments)));
            // Without a name of its own, a target is named after its URL.
            return watch(next.create(target, watched), authority(target.name()));
        };
    }

    private InvocationHandler watch(InvocationHandler next, String service) {
        return (proxy, method, arguments) -> {
            if (method.getDeclaringClass() == Object.class) {
                // Feign's equals would not recognize this handler.
                return method.getName().equals("equals") ? proxy == arguments[0]
                        : next.invoke(proxy, method, arguments);
            }
            if (manager.getTransaction() == null || FeignMethodCall.hasBegun(arguments)) {
                return next.invoke(proxy, method, arguments);
            }
            return new FeignMethodCall(manager, service).invoke(next, proxy, method, arguments);
        };
    }

    @Override
    public Client enrich(Client next) {
        return (request, options) -> joins(request) ? execute(next, request, options) : next.execute(request, options);
    }

    private Response execute(Client next, Request request, Request.Options options) throws IOException {
        if (isMandatory && manager.getTransaction() == null) {
            // A fallback hides the exception.
            System.getLogger(VerdictFeign.class.getName()).log(System.Logger.Level.WARNING,
                    "refused a call to " + authority(request.url()) + " in a thread without a transaction");
        }
        FeignMethodCall.noticeRequest();
        Response response = new FeignExchange(request, options, next).run(manager, isMandatory);
        FeignMethodCall.noticeReply();
        return response;
    }
}
