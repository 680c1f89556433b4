package dev.verdict.quarkus.internal.rest;

import dev.verdict.jta.IncomingCall;
import dev.verdict.quarkus.VerdictConfig;
import dev.verdict.quarkus.internal.NarayanaHost;
import io.quarkus.arc.Arc;
import io.quarkus.runtime.BlockingOperationControl;
import io.smallrye.mutiny.Uni;
import jakarta.transaction.HeuristicMixedException;
import jakarta.transaction.HeuristicRollbackException;
import jakarta.transaction.RollbackException;
import jakarta.transaction.SystemException;
import jakarta.transaction.TransactionManager;
import jakarta.ws.rs.WebApplicationException;
import jakarta.ws.rs.core.Response;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Flow;
import java.util.function.Function;
import org.jboss.resteasy.reactive.RestResponse;
import org.jboss.resteasy.reactive.server.core.CurrentRequestManager;
import org.jboss.resteasy.reactive.server.core.ResteasyReactiveRequestContext;
import org.jboss.resteasy.reactive.server.spi.EndpointInvoker;

/** Runs a resource method in its caller's transaction, and prepares the work before the reply begins. */
record JoiningInvoker(EndpointInvoker method) implements EndpointInvoker {
    private static final Set<Integer> REDIRECTS = Set.of(301, 302, 303, 307, 308);
    private static final List<Class<?>> ASYNCHRONOUS =
            List.of(CompletionStage.class, Flow.Publisher.class, Uni.class);
    /** Verdict's transaction has the caller's timeout, which ends the request's work. */
    private static final Duration NO_TIMEOUT = Duration.ofDays(30);

    @Override
    public Object invoke(Object instance, Object[] parameters) throws Exception {
        ResteasyReactiveRequestContext request = CurrentRequestManager.get();
        Function<String, List<String>> headers = request.serverRequest()::getAllRequestHeaders;
        if (!IncomingCall.hasContext(headers)) {
            return method.invoke(instance, parameters);
        }
        Optional<String> obstacle = findObstacle(request);
        if (obstacle.isPresent()) {
            Optional<IncomingCall> refused = IncomingCall.refuse(headers, obstacle.get());
            if (refused.isPresent()) {
                throw refuse(request, refused.get());
            }
            return method.invoke(instance, parameters);
        }
        NarayanaHost host = Arc.container().select(NarayanaHost.class).get();
        IncomingCall call = IncomingCall.join(host.manager(), headers);
        if (call.refusal().isPresent()) {
            throw refuse(request, call);
        }
        Object result = runJoined(host, call, request, instance, parameters);
        if (call.refusal().isPresent() && statusOf(result) < Response.Status.BAD_REQUEST.getStatusCode()) {
            throw refuse(request, call);
        }
        return result;
    }

    private static Optional<String> findObstacle(ResteasyReactiveRequestContext request) {
        if (!Arc.container().select(VerdictConfig.class).get().joinHttpCalls()) {
            return Optional.of("the service does not join the transactions of its callers: set "
                    + "verdict.join-http-calls=true there");
        }
        Class<?> result = request.getTarget().getLazyMethod().getMethod().getReturnType();
        boolean repliesLater = request.getAsyncResponse() != null || request.getSseEventSink() != null
                || ASYNCHRONOUS.stream().anyMatch(each -> each.isAssignableFrom(result));
        if (repliesLater || !BlockingOperationControl.isBlockingAllowed()) {
            return Optional.of("a request in a transaction cannot be asynchronous: let its method block, and return "
                    + "a plain value");
        }
        return Optional.empty();
    }

    private Object runJoined(NarayanaHost host, IncomingCall call, ResteasyReactiveRequestContext request,
            Object instance, Object[] parameters) throws Exception {
        TransactionManager narayana = Arc.container().select(TransactionManager.class).get();
        try {
            begin(narayana);
            host.attach(call);
            Object result = method.invoke(instance, parameters);
            checkStatus(call, result);
            return result;
        } catch (WebApplicationException error) {
            checkStatus(call, error.getResponse());
            throw error;
        } finally {
            end(narayana, call);
            request.serverResponse().setResponseHeader(IncomingCall.VOTES, call.prepare());
        }
    }

    private static void begin(TransactionManager narayana) throws Exception {
        narayana.setTransactionTimeout((int) NO_TIMEOUT.toSeconds());
        try {
            narayana.begin();
        } finally {
            narayana.setTransactionTimeout(0);
        }
    }

    /** Narayana flushes the entities, and its resource prepares. */
    private static void end(TransactionManager narayana, IncomingCall call) {
        try {
            narayana.commit();
        } catch (RollbackException | HeuristicMixedException | HeuristicRollbackException | SystemException
                | RuntimeException error) {
            call.setRollbackOnly("the request could not prepare: " + error);
        }
    }

    /** A client that follows a redirect would see only the votes of its second request. */
    private static void checkStatus(IncomingCall call, Object result) {
        if (REDIRECTS.contains(statusOf(result))) {
            call.setRollbackOnly("a request in a transaction cannot be redirected");
        }
    }

    private static int statusOf(Object result) {
        return switch (result) {
            case Response response -> response.getStatus();
            case RestResponse<?> response -> response.getStatus();
            case null, default -> Response.Status.OK.getStatusCode();
        };
    }

    /** Quarkus passes an exception with a body to no mapper. */
    private static WebApplicationException refuse(ResteasyReactiveRequestContext request, IncomingCall call) {
        request.serverResponse().setResponseHeader(IncomingCall.VOTES, call.prepare());
        return new WebApplicationException(Response
                .status(call.isMalformed() ? Response.Status.BAD_REQUEST : Response.Status.CONFLICT)
                .type("text/plain;charset=UTF-8").entity(call.refusal().orElseThrow()).build());
    }
}
