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
    /** How likely the cluster has aborted the transaction, and so how long its reply is worth waiting for. */
    enum Suspicion {
        NONE(1000),
        CANCELLED(2000);

        private final long limitMs;

        Suspicion(long limitMs) {
            this.limitMs = limitMs;
        }
    }

    /** It delays the rollback after a timeout. */
    private static final long LOCK_WAIT_LIMIT_MS = 500;

    private final Cluster cluster;
    private final Executor workers;
    private volatile boolean isInOutage;

    StatusLookUp(Cluster cluster, Executor workers) {
        this.cluster = cluster;
        this.workers = workers;
    }

    /** Empty without a reply in time. With a suspicion, the call is also made during an outage. */
    Optional<TransactionStatus> find(UUID xid, Suspicion suspicion) {
        TransactionStatus status = null;
        if (suspicion != Suspicion.NONE || !isInOutage) {
            status = CompletableFuture.completedFuture(xid).thenApplyAsync(cluster::get, workers)
                    .exceptionally(error -> null)
                    .completeOnTimeout(null, suspicion.limitMs, TimeUnit.MILLISECONDS)
                    .join();
            isInOutage = status == null;
        }
        if (status == null) {
            cluster.retries.add("reach the cluster", () -> probe(xid));
        }
        return Optional.ofNullable(status);
    }

    /** For which lock the transaction waits, if the leader knows that and replies at once. */
    CompletableFuture<Optional<String>> findLockWait(UUID xid) {
        return CompletableFuture.completedFuture(xid).thenApplyAsync(cluster::get, workers)
                .thenApply(status -> Optional.of(status.getLockWait()).filter(wait -> !wait.isEmpty()))
                .exceptionally(error -> Optional.empty())
                .completeOnTimeout(Optional.empty(), LOCK_WAIT_LIMIT_MS, TimeUnit.MILLISECONDS);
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
