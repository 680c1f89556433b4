package dev.verdict.quarkus.internal.rest;

import org.jboss.resteasy.reactive.server.handlers.InvocationHandler;
import org.jboss.resteasy.reactive.server.model.HandlerChainCustomizer;
import org.jboss.resteasy.reactive.server.spi.EndpointInvoker;
import org.jboss.resteasy.reactive.server.spi.ServerRestHandler;

/** Wraps the call of each resource method. Filters would not do: a request may change its thread between them. */
public class JoinedEndpoints implements HandlerChainCustomizer {
    @Override
    public ServerRestHandler alternateInvocationHandler(EndpointInvoker invoker) {
        return new InvocationHandler(new JoiningInvoker(invoker));
    }
}
