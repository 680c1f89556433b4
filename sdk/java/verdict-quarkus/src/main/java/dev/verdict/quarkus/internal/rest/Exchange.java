package dev.verdict.quarkus.internal.rest;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.OutgoingCall;
import dev.verdict.jta.OutgoingCall.Reply;
import jakarta.ws.rs.ProcessingException;
import java.util.Optional;
import org.jboss.resteasy.reactive.client.impl.RestClientRequestContext;

/** One request in a transaction. Its end may ask the cluster, so no event loop may call these methods. */
final class Exchange {
    private final OutgoingCall call;
    private final RestClientRequestContext client;
    private volatile boolean hasEnded;

    Exchange(OutgoingCall call, RestClientRequestContext client) {
        this.call = call;
        this.client = client;
    }

    /** The client also fails for an error status, and that reply is whole. Without a reply, the status is 0. */
    boolean hasWholeReply() {
        return client.getThrowable() == null || Reply.ofHttp(client.getResponseStatus()) != Reply.SUCCESS;
    }

    /** Returns the error that the application gets in the place of the reply, if any. */
    Optional<ProcessingException> endWithReply() {
        hasEnded = true;
        int status = client.getResponseStatus();
        String votes = client.getResponseHeaders().getFirst(IncomingCall.VOTES);
        Reply meaning = Reply.ofHttp(status);
        Optional<String> problem = call.end(votes, meaning);
        // A plain error status would hide the cluster's reason, or that a service without votes may have committed.
        boolean isPlainError = meaning != Reply.SUCCESS && votes != null && !call.isAbortedByCluster();
        if (isPlainError && !call.isConflict()) {
            return Optional.empty();
        }
        return problem.map(text -> new ProcessingException(text + " (HTTP status " + status + ")"));
    }

    /** {@code error} is null if the client has succeeded. */
    void endUnlessEnded(Throwable error) {
        if (!hasEnded) {
            call.fail(error == null ? new ProcessingException("a filter has skipped the reply") : error);
        }
    }
}
