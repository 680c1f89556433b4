package dev.verdict;

import dev.verdict.v1.ClusterStatusRequest;
import dev.verdict.v1.ClusterStatusResponse;
import dev.verdict.v1.OperatorGrpc;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import java.io.IOException;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;

/** Finds out whether a node still serves. A frozen node, or one behind a broken link, keeps its connections open. */
final class Probes {
    /** How long an attempt waits before its node is probed, and the time between two probes. */
    static final long EVERY_MS = 600;
    /** A timer that is this late shows that this process was paused, so replies may still be unread. */
    static final long OWN_PAUSE_MS = 300;
    private static final long TIMEOUT_MS = 1000;
    private static final int MAX_DOUBLINGS = 5;

    enum Health { SERVING, NOT_SERVING, SILENT, UNKNOWN }

    private final Channels channels;
    private final Router router;
    private final Map<String, Probe> recent = new HashMap<>();
    private final Map<String, Long> replacedAtMs = new ConcurrentHashMap<>();
    private final Redials redials;

    Probes(Channels channels, Router router) {
        this.channels = channels;
        this.router = router;
        redials = new Redials(channels, router);
    }

    void probeSuspects() {
        router.suspectsToProbe().forEach(this::probe);
        for (String node : router.suspects()) {
            if (redials.isDue(node)) {
                probe(node);
            }
        }
    }

    /** For an attempt. If its connection was replaced, a probe would take the new one. */
    CompletableFuture<Health> probeFor(String node, long sentAtMs) {
        boolean isReplaced = replacedAtMs.getOrDefault(node, Long.MIN_VALUE) >= sentAtMs;
        return isReplaced ? CompletableFuture.completedFuture(Health.SILENT) : probe(node);
    }

    private void redial(String node, long sinceMs) {
        redials.start(node, OperatorGrpc.getClusterStatusMethod(), ClusterStatusRequest.getDefaultInstance(),
                () -> !router.hasAnsweredSince(node, sinceMs), () -> {
                    replacedAtMs.put(node, Calls.nowMillis());
                    router.recordAnswer(node);
                });
    }

    /** One silent node has failed. If the next is silent too, the cluster may be merely slow. */
    static long firstAfterMs(int silences) {
        return EVERY_MS << Math.min(Math.max(silences - 1, 0), MAX_DOUBLINGS);
    }

    /** Does not wait. All callers share a recent probe. */
    CompletableFuture<Health> probe(String node) {
        Probe probe = new Probe(node);
        synchronized (recent) {
            recent.values().removeIf(each -> probe.sentAtMs - each.sentAtMs >= EVERY_MS);
            Probe shared = recent.putIfAbsent(node, probe);
            if (shared != null) {
                return shared.result;
            }
        }
        try {
            channels.send(node, OperatorGrpc.getClusterStatusMethod(), ClusterStatusRequest.getDefaultInstance(),
                    TIMEOUT_MS, probe);
        } catch (IOException | IllegalStateException e) {
            // A file is being replaced, or the client is closed.
            probe.result.complete(Health.UNKNOWN);
        }
        return probe.result;
    }

    private final class Probe extends ClientCall.Listener<ClusterStatusResponse> {
        private final String node;
        private final long sentAtMs = Calls.nowMillis();
        private final CompletableFuture<Health> result = new CompletableFuture<>();
        private boolean serves = true;

        Probe(String node) {
            this.node = node;
        }

        @Override
        public void onHeaders(Metadata headers) {
            router.learn(headers);
        }

        @Override
        public void onMessage(ClusterStatusResponse reply) {
            serves = reply.getNotServing().isEmpty();
        }

        @Override
        public void onClose(Status status, Metadata trailers) {
            if (!status.isOk() && Failure.of(status, trailers).isUnanswered()) {
                router.spare(node);
                boolean wasPaused = Calls.nowMillis() - sentAtMs > TIMEOUT_MS + OWN_PAUSE_MS;
                result.complete(wasPaused || router.hasAnsweredSince(node, sentAtMs) ? Health.UNKNOWN : Health.SILENT);
                if (result.join() == Health.SILENT) {
                    redial(node, sentAtMs);
                }
            } else if (serves) {
                router.recordAnswer(node);
                result.complete(Health.SERVING);
            } else {
                router.recordSignOfLife(node);
                result.complete(Health.NOT_SERVING);
            }
        }
    }
}
