package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import java.nio.charset.StandardCharsets;
import java.util.Optional;
import org.springframework.http.HttpStatus;
import org.springframework.http.MediaType;
import org.springframework.http.server.reactive.ServerHttpResponse;
import org.springframework.web.server.ServerWebExchange;
import org.springframework.web.server.WebFilter;
import org.springframework.web.server.WebFilterChain;
import reactor.core.publisher.Mono;

/** Refuses requests in a caller's transaction. WebFlux cannot join it, because a request has no thread of its own. */
final class WebFluxRefusalFilter implements WebFilter {
    static final String REASON = "verdict.join-http-calls needs a servlet container, not WebFlux";

    @Override
    public Mono<Void> filter(ServerWebExchange exchange, WebFilterChain chain) {
        String text = "the service cannot join the transactions of its callers: " + REASON;
        Optional<IncomingCall> refused =
                IncomingCall.refuse(exchange.getRequest().getHeaders()::getValuesAsList, text);
        if (refused.isEmpty()) {
            return chain.filter(exchange);
        }
        ServerHttpResponse response = exchange.getResponse();
        response.setStatusCode(HttpStatus.CONFLICT);
        response.getHeaders().set(IncomingCall.VOTES, refused.get().prepare());
        response.getHeaders().setContentType(MediaType.TEXT_PLAIN);
        return response.writeWith(Mono.just(response.bufferFactory().wrap(text.getBytes(StandardCharsets.UTF_8))));
    }
}
