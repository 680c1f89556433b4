package dev.verdict.spring;

import static dev.verdict.jta.internal.ServiceNames.authority;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.OutgoingCall;
import dev.verdict.jta.VerdictTransactionManager;
import jakarta.transaction.RollbackException;
import java.io.Closeable;
import java.io.EOFException;
import java.io.IOException;
import java.io.InputStream;
import java.nio.ByteBuffer;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.function.UnaryOperator;
import org.springframework.dao.CannotAcquireLockException;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.UnexpectedRollbackException;

/** One HTTP request in the thread's transaction, for any client. */
final class HttpCall {
    /** What a client has to do. {@code R} is the class of its responses. */
    interface Exchange<R extends Closeable> {
        /** Sends the request with these headers in the place of any with their names. */
        R send(Map<String, String> context) throws IOException;

        R sendWithoutContext() throws IOException;

        int status(R response) throws IOException;

        /** Null if it is missing. */
        String header(R response, String name);

        InputStream body(R response) throws IOException;

        R withBody(R response, byte[] body) throws IOException;
    }

    /** The headers of the request that this thread is sending. */
    private static final ThreadLocal<Map<String, String>> SENDING = new ThreadLocal<>();

    private final String method;
    private final String url;
    private final byte[] body;
    private final UnaryOperator<String> headers;

    /** {@code headers} returns null for a missing one. */
    HttpCall(String method, String url, byte[] body, UnaryOperator<String> headers) {
        this.method = method;
        this.url = url;
        this.body = body;
        this.headers = headers;
    }

    <R extends Closeable> R run(VerdictTransactionManager manager, boolean isMandatory, Exchange<R> exchange)
            throws IOException {
        if (isMandatory && manager.getTransaction() == null) {
            throw new IllegalTransactionStateException(Calls.describeMissingTransaction(authority(url)));
        }
        Optional<OutgoingCall> call = hasBegun() ? Optional.empty() : begin(manager);
        return call.isEmpty() ? exchange.sendWithoutContext() : complete(call.get(), exchange);
    }

    /** A client of a listed service may also have the application's own interceptor. */
    private boolean hasBegun() {
        Map<String, String> sending = SENDING.get();
        return sending != null
                && sending.entrySet().stream().allMatch(each -> each.getValue().equals(headers.apply(each.getKey())));
    }

    private Optional<OutgoingCall> begin(VerdictTransactionManager manager) {
        List<Object> request = List.of(method, url, ByteBuffer.wrap(body == null ? new byte[0] : body));
        try {
            return OutgoingCall.begin(manager, authority(url), request);
        } catch (RollbackException error) {
            throw new UnexpectedRollbackException(error.getMessage(), error);
        }
    }

    /** Throws unless the application may see the response. */
    private <R extends Closeable> R complete(OutgoingCall call, Exchange<R> exchange) throws IOException {
        R whole;
        int status;
        try (R response = send(call.headers(), exchange)) {
            status = exchange.status(response);
            whole = exchange.withBody(response, readBody(exchange, response, status));
        } catch (IOException | RuntimeException | Error error) {
            call.fail(error);
            throw error;
        }
        String votes = exchange.header(whole, IncomingCall.VOTES);
        Optional<String> problem = call.end(votes, OutgoingCall.Reply.ofHttp(status));
        if (call.isConflict()) {
            throw new CannotAcquireLockException(problem.orElseThrow());
        }
        // A plain error status would hide the cluster's reason, or that a service without votes may have committed.
        if (problem.isPresent() && (status < 400 || votes == null || call.isAbortedByCluster())) {
            throw new UnexpectedRollbackException(problem.get() + " (HTTP status " + status + ")");
        }
        return whole;
    }

    private static <R extends Closeable> R send(Map<String, String> context, Exchange<R> exchange) throws IOException {
        Map<String, String> outer = SENDING.get();
        SENDING.set(context);
        try {
            return exchange.send(context);
        } finally {
            SENDING.set(outer);
        }
    }

    private <R extends Closeable> byte[] readBody(Exchange<R> exchange, R response, int status) throws IOException {
        String length = exchange.header(response, "content-length");
        // HttpURLConnection throws if it is asked for the empty body of an error.
        if (method.equals("HEAD") || status == 204 || status == 304 || "0".equals(length)) {
            return new byte[0];
        }
        byte[] bytes = exchange.body(response).readAllBytes();
        // It also takes a closed connection for the end of the body.
        boolean isComparable = length != null && exchange.header(response, "content-encoding") == null;
        if (isComparable && bytes.length < Long.parseLong(length.strip())) {
            throw new EOFException("the reply ended after " + bytes.length + " of " + length + " bytes");
        }
        return bytes;
    }
}
