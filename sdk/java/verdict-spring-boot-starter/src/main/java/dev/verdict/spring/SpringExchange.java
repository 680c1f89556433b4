package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.util.Map;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpRequest;
import org.springframework.http.HttpStatusCode;
import org.springframework.http.client.ClientHttpRequestExecution;
import org.springframework.http.client.ClientHttpResponse;

/** A request of a RestClient or RestTemplate. */
record SpringExchange(HttpRequest request, byte[] content, ClientHttpRequestExecution next)
        implements HttpCall.Exchange<ClientHttpResponse> {
    private record WholeResponse(
            HttpStatusCode getStatusCode, String getStatusText, HttpHeaders getHeaders, InputStream getBody)
            implements ClientHttpResponse {
        @Override
        public void close() {
        }
    }

    ClientHttpResponse run(VerdictTransactionManager manager, boolean isMandatory) throws IOException {
        return new HttpCall(request.getMethod().name(), request.getURI().toString(), content,
                request.getHeaders()::getFirst).run(manager, isMandatory, this);
    }

    @Override
    public ClientHttpResponse send(Map<String, String> context) throws IOException {
        context.forEach(request.getHeaders()::set);
        return next.execute(request, content);
    }

    @Override
    public ClientHttpResponse sendWithoutContext() throws IOException {
        return next.execute(request, content);
    }

    @Override
    public int status(ClientHttpResponse response) throws IOException {
        return response.getStatusCode().value();
    }

    @Override
    public String header(ClientHttpResponse response, String name) {
        return response.getHeaders().getFirst(name);
    }

    @Override
    public InputStream body(ClientHttpResponse response) throws IOException {
        return response.getBody();
    }

    @Override
    public ClientHttpResponse withBody(ClientHttpResponse response, byte[] body) throws IOException {
        // Some clients read the headers from a buffer that ends with the response.
        HttpHeaders headers = new HttpHeaders();
        response.getHeaders().forEach((name, values) -> values.forEach(value -> headers.add(name, value)));
        return new WholeResponse(response.getStatusCode(), response.getStatusText(), headers,
                new ByteArrayInputStream(body));
    }
}
