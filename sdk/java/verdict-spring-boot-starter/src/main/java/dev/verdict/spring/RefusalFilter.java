package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import jakarta.servlet.Filter;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.util.Collections;
import java.util.Optional;

/** Refuses requests in a caller's transaction, which a service without {@link JoinFilter} would commit by itself. */
final class RefusalFilter implements Filter {
    @Override
    public void doFilter(ServletRequest request, ServletResponse response, FilterChain chain)
            throws ServletException, IOException {
        Optional<IncomingCall> refused = IncomingCall.refuse(
                name -> Collections.list(((HttpServletRequest) request).getHeaders(name)),
                "the service does not join the transactions of its callers: set verdict.join-http-calls=true there");
        if (refused.isPresent()) {
            JoinFilter.sendRefusal(refused.get(), (HttpServletResponse) response);
        } else {
            chain.doFilter(request, response);
        }
    }
}
