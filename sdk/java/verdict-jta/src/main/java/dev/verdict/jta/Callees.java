package dev.verdict.jta;

import dev.verdict.VerdictException;
import dev.verdict.jta.internal.Backoff;
import dev.verdict.jta.internal.xa.BranchXid;
import dev.verdict.v1.Branch;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.TransactionStatus;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;

/** The services that a transaction has called, and their prepared branches. They change only while it runs. */
final class Callees {
    private static final Logger LOG = System.getLogger(Callees.class.getName());
    /** Long enough for the agents to settle the branches of a dead service. */
    private static final Duration SETTLE_LIMIT = Duration.ofSeconds(3);
    /** The services that a warning has named. */
    private static final Set<String> WARNED = ConcurrentHashMap.newKeySet();

    /** {@code target} names the service in errors. The attempts of one call have an equal {@code request}. */
    record Call(CallContext context, String target, Object request) {
    }

    private record Unsent(Object request, String why) {
    }

    private final UUID xid;
    private final Cluster cluster;
    private final Executor workers;
    private final List<Call> running = new ArrayList<>();
    private final List<Branch> prepared = new ArrayList<>();
    private final List<UUID> receipts = new ArrayList<>();
    private final List<String> damage = new ArrayList<>();
    /** A resource for each service that has written. */
    private final Map<String, String> written = new HashMap<>();
    /** The calls that could not connect, and have not been repeated since. */
    private final List<Unsent> unsent = new ArrayList<>();
    private boolean isEmpty = true;

    Callees(UUID xid, Cluster cluster, Executor workers) {
        this.xid = xid;
        this.cluster = cluster;
        this.workers = workers;
    }

    void begin(Call call) {
        isEmpty = false;
        running.add(call);
        if (written.containsKey(call.target)) {
            warn(call, written.get(call.target));
        }
    }

    void end(Call call, Votes votes) {
        if (running.remove(call)) {
            unsent.removeIf(each -> each.request.equals(call.request));
            for (Branch branch : votes.prepared()) {
                written.put(call.target, branch.getResource());
                if (prepared.stream().anyMatch(each -> each.getResource().equals(branch.getResource()))) {
                    warn(call, branch.getResource());
                }
            }
            prepared.addAll(votes.prepared());
            receipts.addAll(votes.receipts());
            if (votes.isMixed()) {
                damage.add(call.target + " replied \"" + votes.refusal() + "\"");
            }
        }
    }

    void endUnsent(Call call, String why) {
        if (running.remove(call)) {
            unsent.add(new Unsent(call.request, why));
        }
    }

    Optional<String> findUnsent() {
        return unsent.stream().map(Unsent::why).findFirst();
    }

    private void warn(Call call, String resource) {
        LOG.log(WARNED.add(call.target) ? Level.WARNING : Level.DEBUG, "transaction " + xid + " calls " + call.target
                + " after an earlier call has written to " + resource + ". The later call does not see those writes, "
                + "and fails if it needs their locks: do related work in one call");
    }

    /** The end of the sentence about a timeout. */
    String describeWait() {
        return findRunning().filter(call -> !prepared.isEmpty()).map(call -> ", during a call to " + call.target
                + ", which may have waited for a row that an earlier call has written to "
                + written.getOrDefault(call.target, prepared.get(0).getResource())).orElse("");
    }

    boolean isEmpty() {
        return isEmpty;
    }

    Optional<Call> findRunning() {
        return running.stream().findFirst();
    }

    List<Branch> prepared() {
        return prepared;
    }

    /** See {@link Votes#receipts}. */
    List<UUID> receipts() {
        return receipts;
    }

    /** Call it before the decision. Returns why a receipt is not committed, if so. */
    Optional<String> commitReceipts() {
        return receipts.stream().map(each -> CompletableFuture.supplyAsync(() -> commitReceipt(each), workers)).toList()
                .stream().flatMap(each -> each.join().stream()).findFirst();
    }

    private Optional<String> commitReceipt(UUID receipt) {
        try {
            return Optional.of(cluster.decide(receipt, List.of(), () -> { }))
                    .filter(status -> status.getOutcome() != Outcome.COMMITTED)
                    .map(status -> status.getReason().getText());
        } catch (VerdictException error) {
            return Optional.of(error.getMessage());
        }
    }

    /** See {@link XaBranch#damage}. */
    List<String> damage() {
        return damage;
    }

    /** Records the abort. The result completes when the services have rolled back, or at the limit. */
    CompletableFuture<Void> abort(String reason) {
        return runWithinLimit(() -> cluster.abort(xid, prepared, reason).ifPresent(decided -> {
            Map<BranchXid, Settlement> found = new HashMap<>();
            if (!readSettlements(decided, found)) {
                pollSettlements(found);
            }
        }));
    }

    /** Takes the reply to Commit. A branch that has not ended at the limit is unspecified. */
    Map<BranchXid, Settlement> awaitSettlements(TransactionStatus decided) {
        Map<BranchXid, Settlement> found = new ConcurrentHashMap<>();
        if (!readSettlements(decided, found)) {
            runWithinLimit(() -> pollSettlements(found)).join();
        }
        if (found.containsValue(Settlement.SETTLEMENT_UNSPECIFIED)) {
            LOG.log(Level.WARNING, "stopped waiting for called services, which the cluster settles: " + found);
        }
        return Map.copyOf(found);
    }

    private BranchXid nameOf(Branch branch) {
        return new BranchXid(cluster.id, xid, branch.getNumber(), branch.getResource());
    }

    private void pollSettlements(Map<BranchXid, Settlement> found) {
        long by = System.nanoTime() + SETTLE_LIMIT.toNanos();
        Backoff backoff = new Backoff();
        do {
            backoff.pause();
        } while (!readSettlements(cluster.get(xid), found) && System.nanoTime() - by < 0);
    }

    /** Returns whether all branches have ended. The reply to Commit shows a settlement earlier than Get does. */
    private boolean readSettlements(TransactionStatus status, Map<BranchXid, Settlement> found) {
        prepared.forEach(each -> found.merge(nameOf(each), Cluster.findSettlement(status, each.getNumber()),
                (earlier, later) -> earlier == Settlement.SETTLEMENT_UNSPECIFIED ? later : earlier));
        return !found.containsValue(Settlement.SETTLEMENT_UNSPECIFIED);
    }

    /** In another thread, because one call to the cluster can take longer than the limit. */
    private CompletableFuture<Void> runWithinLimit(Runnable work) {
        return CompletableFuture.completedFuture(null).thenRunAsync(work, workers).exceptionally(error -> {
            LOG.log(Level.WARNING, "could not wait for the services of transaction " + xid + ": " + error.getMessage());
            return null;
        }).completeOnTimeout(null, SETTLE_LIMIT.toMillis(), TimeUnit.MILLISECONDS);
    }
}
