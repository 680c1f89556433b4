package dev.verdict;

import dev.verdict.v1.CheckDatabaseRequest;
import dev.verdict.v1.CheckDatabaseResponse;
import dev.verdict.v1.ClusterStatusRequest;
import dev.verdict.v1.DatabasesGrpc;
import dev.verdict.v1.OperatorGrpc;
import io.grpc.Metadata;
import io.grpc.StatusRuntimeException;
import io.grpc.stub.MetadataUtils;
import java.io.IOException;
import java.time.Duration;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.TimeUnit;
import java.util.stream.Collectors;

/** Checks the names of resources when a program starts. It needs no more rights than a client has. */
public final class ResourceCheck {
    private static final Metadata.Key<String> RESOURCES = Channels.header("verdict-resources");
    private static final long ATTEMPT_MS = 2000;

    private ResourceCheck() {
    }

    /**
     * Returns if the client may use all these resources.
     *
     * @param kinds by name, such as bank=database or orders=xa
     * @throws RefusedException with the remedy, if a name is unknown, of another kind, or outside the client's tenant
     * @throws UnknownOutcomeException if no node has answered in time
     */
    public static void run(Verdict client, Map<String, String> kinds, Duration limit) {
        String list = kinds.entrySet().stream().map(each -> each.getKey() + "=" + each.getValue())
                .collect(Collectors.joining(","));
        long by = Calls.nowMillis() + Calls.millis(limit);
        String last;
        try {
            while ((last = attempt(client.calls, list)) != null && Calls.nowMillis() < by) {
                Thread.sleep(100);
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            last = "the thread was interrupted";
        }
        if (last != null) {
            throw new UnknownOutcomeException(null, "could not check " + list + "; last error: " + last, null);
        }
    }

    /**
     * Compares the database of a connection with that of a resource. For libraries that prepare branches themselves.
     *
     * @throws RefusedException if the resource is unknown
     * @throws UnknownOutcomeException if no node has answered in time
     */
    public static CheckDatabaseResponse compareDatabase(Verdict client, CheckDatabaseRequest request, Duration limit) {
        return client.calls.call(DatabasesGrpc.getCheckDatabaseMethod(), request, null, limit,
                Duration.ofMillis(ATTEMPT_MS), reply -> true);
    }

    /** Returns why there is no answer, or null. */
    private static String attempt(Calls calls, String list) {
        String node = calls.pick();
        try {
            Metadata headers = calls.channels.headers();
            headers.put(RESOURCES, list);
            boolean isFormed = !OperatorGrpc.newBlockingStub(calls.channels.connect(node))
                    .withInterceptors(MetadataUtils.newAttachHeadersInterceptor(headers))
                    .withDeadlineAfter(ATTEMPT_MS, TimeUnit.MILLISECONDS)
                    .clusterStatus(ClusterStatusRequest.getDefaultInstance()).getCluster().isEmpty();
            return isFormed ? null : node + ": the cluster is not formed yet";
        } catch (StatusRuntimeException e) {
            Failure failure = Failure.of(e.getStatus(), Objects.requireNonNullElseGet(e.getTrailers(), Metadata::new));
            if (calls.router.recordFailure(node, failure) == Failure.Retry.NEVER) {
                throw failure.refusal();
            }
            return node + ": " + failure.text();
        } catch (IOException e) {
            return node + ": " + e;
        }
    }
}
