package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.OutgoingCall.Reply;
import dev.verdict.jta.VerdictTransactionManager;
import jakarta.servlet.AsyncContext;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletRequestWrapper;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.function.Function;
import java.util.function.Supplier;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.util.function.SingletonSupplier;
import org.springframework.web.filter.OncePerRequestFilter;
import org.springframework.web.util.ContentCachingResponseWrapper;

/** Runs a request in its caller's transaction, and keeps the response in memory until the work is prepared. */
final class JoinFilter extends OncePerRequestFilter {
    private static final Set<Integer> REDIRECTS = Set.of(301, 302, 303, 307, 308);

    private final Supplier<VerdictTransactionManager> manager;

    /** Filters are made before other beans, so the manager is looked up later. */
    JoinFilter(ObjectProvider<VerdictTransactionManager> provider) {
        manager = SingletonSupplier.of(provider::getObject);
    }

    @Override
    protected void doFilterInternal(HttpServletRequest request, HttpServletResponse response, FilterChain chain)
            throws ServletException, IOException {
        Function<String, List<String>> headers = name -> Collections.list(request.getHeaders(name));
        if (!IncomingCall.hasContext(headers)) {
            chain.doFilter(request, response);
            return;
        }
        HeldResponse held = new HeldResponse(response);
        IncomingCall call = Calls.join(manager.get(), headers);
        try {
            if (call.refusal().isEmpty()) {
                chain.doFilter(new BlockingRequest(request, call), held);
                // The body is then the application's own account of the failure.
                if (held.getStatus() < HttpServletResponse.SC_MULTIPLE_CHOICES && held.getContentSize() > 0
                        && hasMethodFailed()) {
                    held.setStatus(HttpServletResponse.SC_CONFLICT);
                }
            }
            // A client that follows it would see only the votes of its second request.
            if (REDIRECTS.contains(held.getStatus())) {
                call.setRollbackOnly("a request in a transaction cannot be redirected");
            }
            if (Reply.ofHttp(held.getStatus()) == Reply.FAILURE) {
                call.setRollbackOnly("the request ended with the status " + held.getStatus());
            }
        } catch (Exception | Error error) {
            call.setRollbackOnly("the request failed with " + error.getClass().getName());
            throw error;
        } finally {
            response.setHeader(IncomingCall.VOTES, call.prepare());
        }
        if (call.refusal().isEmpty() || held.getStatus() >= HttpServletResponse.SC_BAD_REQUEST) {
            held.send();
            return;
        }
        response.reset();
        sendRefusal(call, response);
    }

    private boolean hasMethodFailed() {
        return IncomingCall.isJoined(manager.get())
                && manager.get().synchronizationRegistry().getResource(JoinedMethodEnd.HAS_FAILED) != null;
    }

    static void sendRefusal(IncomingCall call, HttpServletResponse response) throws IOException {
        response.setStatus(call.isMalformed() ? HttpServletResponse.SC_BAD_REQUEST : HttpServletResponse.SC_CONFLICT);
        response.setHeader(IncomingCall.VOTES, call.prepare());
        response.setContentType("text/plain;charset=UTF-8");
        response.getWriter().write(call.refusal().get());
    }

    private static final class BlockingRequest extends HttpServletRequestWrapper {
        private final IncomingCall call;

        BlockingRequest(HttpServletRequest request, IncomingCall call) {
            super(request);
            this.call = call;
        }

        @Override
        public AsyncContext startAsync() {
            String problem = "a request in a transaction cannot be asynchronous";
            call.setRollbackOnly(problem);
            throw new IllegalStateException(problem);
        }

        @Override
        public AsyncContext startAsync(ServletRequest request, ServletResponse response) {
            return startAsync();
        }
    }

    /** The container accepts no header after {@code sendError} or {@code sendRedirect}. */
    private static final class HeldResponse extends ContentCachingResponseWrapper {
        private boolean isError;
        private String message;

        HeldResponse(HttpServletResponse response) {
            super(response);
        }

        void send() throws IOException {
            if (isError) {
                ((HttpServletResponse) getResponse()).sendError(getStatus(), message);
            } else {
                copyBodyToResponse();
            }
        }

        @Override
        public void sendError(int status) {
            sendError(status, null);
        }

        @Override
        public void sendError(int status, String text) {
            setStatus(status);
            isError = true;
            message = text;
        }

        @Override
        public void sendRedirect(String location) {
            setStatus(SC_FOUND);
        }

        // These three override methods of Servlet 6.1.
        public void sendRedirect(String location, int status) {
            sendRedirect(location);
        }

        public void sendRedirect(String location, boolean clearsBuffer) {
            sendRedirect(location);
        }

        public void sendRedirect(String location, int status, boolean clearsBuffer) {
            sendRedirect(location);
        }
    }
}
