package dev.verdict;

import dev.verdict.internal.Threads;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.io.IOException;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BooleanSupplier;

/**
 * Leaves a frozen node behind a TCP load balancer, where a new connection may lead to another node. A silent connection
 * is replaced only by one that has answered in the same time limit. So a slow node is still reached.
 */
final class Redials {
    /** After this many dials, an address gets one in each interval. */
    private static final int BURST = 5;
    private static final long INTERVAL_MS = 10_000;
    private static final long TIMEOUT_MS = 1000;

    private final Channels channels;
    private final Router router;
    private final Map<String, Long> dueAtMs = new ConcurrentHashMap<>();
    private final Set<String> running = ConcurrentHashMap.newKeySet();

    Redials(Channels channels, Router router) {
        this.channels = channels;
        this.router = router;
    }

    boolean isDue(String node) {
        return router.mayRedial(node) && !running.contains(node) && dueAtMs(node) <= Calls.nowMillis();
    }

    private long dueAtMs(String node) {
        return Math.max(dueAtMs.getOrDefault(node, Long.MIN_VALUE), Calls.nowMillis() - (BURST - 1) * INTERVAL_MS);
    }

    /** Sends the request on new connections, within the budget, while the node is silent. Does not wait. */
    <Q, R> void start(
            String node, MethodDescriptor<Q, R> method, Q request, BooleanSupplier isSilent, Runnable onReplaced) {
        if (!isDue(node) || !running.add(node)) {
            return;
        }
        Threads.daemon("verdict-redial", () -> {
            Channels fresh = new Channels(channels);
            try {
                while (dueAtMs(node) <= Calls.nowMillis() && isSilent.getAsBoolean()) {
                    channels.requireOpen();
                    dueAtMs.put(node, dueAtMs(node) + INTERVAL_MS);
                    if (answers(fresh, node, method, request) && isSilent.getAsBoolean()) {
                        channels.takeOver(node, fresh);
                        onReplaced.run();
                        return;
                    }
                    fresh.keepOnly(Set.of());
                }
            } catch (IOException | IllegalStateException e) {
                // A file is being replaced, or the client is closed.
                Calls.LOG.log(System.Logger.Level.DEBUG, () -> "could not connect again to " + node, e);
            } finally {
                fresh.keepOnly(Set.of());
                running.remove(node);
            }
        }).start();
    }

    private static <Q, R> boolean answers(Channels fresh, String node, MethodDescriptor<Q, R> method, Q request)
            throws IOException {
        CompletableFuture<Boolean> hasAnswered = new CompletableFuture<>();
        fresh.send(node, method, request, TIMEOUT_MS, new ClientCall.Listener<>() {
            @Override
            public void onClose(Status status, Metadata trailers) {
                hasAnswered.complete(status.isOk() || !Failure.of(status, trailers).isUnanswered());
            }
        });
        return hasAnswered.join();
    }
}
