package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import feign.Client;
import feign.Request;
import feign.Response;
import java.io.IOException;
import java.io.InputStream;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;

/** A request of a Feign client. */
record FeignExchange(Request request, Request.Options options, Client next) implements HttpCall.Exchange<Response> {
    Response run(VerdictTransactionManager manager, boolean isMandatory) throws IOException {
        return new HttpCall(request.httpMethod().name(), request.url(), request.body(),
                name -> first(request.headers(), name)).run(manager, isMandatory, this);
    }

    private static String first(Map<String, Collection<String>> headers, String name) {
        return headers.getOrDefault(name, List.of()).stream().findFirst().orElse(null);
    }

    @Override
    public Response send(Map<String, String> context) throws IOException {
        Map<String, Collection<String>> headers = new TreeMap<>(String.CASE_INSENSITIVE_ORDER);
        headers.putAll(request.headers());
        context.forEach((name, value) -> headers.put(name, List.of(value)));
        return next.execute(Request.create(request.httpMethod(), request.url(), headers, request.body(),
                request.charset(), request.requestTemplate()), options);
    }

    @Override
    public Response sendWithoutContext() throws IOException {
        return next.execute(request, options);
    }

    @Override
    public int status(Response response) {
        return response.status();
    }

    @Override
    public String header(Response response, String name) {
        return first(response.headers(), name);
    }

    @Override
    public InputStream body(Response response) throws IOException {
        return response.body() == null ? InputStream.nullInputStream() : response.body().asInputStream();
    }

    @Override
    public Response withBody(Response response, byte[] body) {
        return response.body() == null ? response : response.toBuilder().body(body).build();
    }
}
