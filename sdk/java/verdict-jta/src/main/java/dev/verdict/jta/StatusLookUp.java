package dev.verdict.jta;

import dev.verdict.VerdictException;
import dev.verdict.v1.TransactionStatus;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;

/** Calls Get for transactions that can also end without the cluster. An outage delays only the first of them. */
final class StatusLookUp {
    private static final long LIMIT_MS = 1000;
    private static final long LIMIT_AFTER_CANCEL_MS = 2000;

    private final Cluster cluster;
    private final Executor workers;
    private volatile boolean isInOutage;

    StatusLookUp(Cluster cluster, Executor workers) {
        this.cluster = cluster;
        this.workers = workers;
    }

    /** Empty without a reply in time. After a cancelled statement an abort is likely, so the call is always made. */
    Optional<TransactionStatus> find(UUID xid, boolean followsCancel) {
        TransactionStatus status = null;
        if (followsCancel || !isInOutage) {
            status = CompletableFuture.completedFuture(xid).thenApplyAsync(cluster::get, workers)
                    .exceptionally(error -> null)
                    .completeOnTimeout(null, followsCancel ? LIMIT_AFTER_CANCEL_MS : LIMIT_MS, TimeUnit.MILLISECONDS)
                    .join();
            isInOutage = status == null;
        }
        if (status == null) {
            cluster.retries.add("reach the cluster", () -> probe(xid));
        }
        return Optional.ofNullable(status);
    }

    private boolean probe(UUID xid) {
        try {
            cluster.get(xid);
        } catch (VerdictException error) {
            if (!Cluster.isFinal(error)) {
                throw error;
            }
        }
        isInOutage = false;
        return true;
    }
}
