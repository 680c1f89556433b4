package dev.verdict;

import io.grpc.Metadata;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.Comparator;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ThreadLocalRandom;

/** Knows which node to call next. */
final class Router {
    private static final Metadata.Key<String> MEMBERS = Channels.header("verdict-members");
    private static final Metadata.Key<String> LEADER = Channels.header("verdict-leader-address");

    private final List<String> configured;
    /** For each node, the number of the last time that it was left. */
    private final Map<String, Long> leftAt = new HashMap<>();
    private long departures;
    private List<String> members = List.of();
    private String preferred;

    Router(List<String> nodes) {
        configured = nodes;
        preferred = nodes.get(ThreadLocalRandom.current().nextInt(nodes.size()));
    }

    /** The headers of a reply that names this leader and these members. */
    static Metadata headers(String leader, String members) {
        Metadata headers = new Metadata();
        headers.put(LEADER, leader);
        headers.put(MEMBERS, members);
        return headers;
    }

    synchronized String preferred() {
        return preferred;
    }

    /** The configured nodes always stay, so an outdated list does no harm. */
    synchronized void learnMembers(Metadata metadata) {
        String list = metadata.get(MEMBERS);
        if (list != null && !list.isEmpty()) {
            members = Arrays.stream(list.split(",")).filter(address -> !address.isEmpty()).toList();
        }
    }

    synchronized void recordSuccess(Metadata headers) {
        learnMembers(headers);
        prefer(headers.get(LEADER));
    }

    /** Selects the next node, and returns how to repeat the call. */
    synchronized Failure.Retry recordFailure(String node, Failure failure) {
        Failure.Retry retry = failure.retry();
        String leader = failure.detail().getLeaderAddress();
        if (retry == Failure.Retry.NEVER || retry == Failure.Retry.LATER || !leader.equals(node) && prefer(leader)) {
            return retry;
        }
        leave(node);
        return Failure.Retry.ANYWHERE;
    }

    private boolean prefer(String address) {
        if (address == null || address.isEmpty()) {
            return false;
        }
        preferred = address;
        return true;
    }

    /** Selects another node, if this one is still preferred. */
    synchronized void leave(String node) {
        if (!preferred.equals(node)) {
            return;
        }
        Set<String> known = new LinkedHashSet<>(configured);
        known.addAll(members);
        // A configured node follows a learnt one: this client may be unable to reach the members' network.
        List<String> candidates = new ArrayList<>(configured.contains(node) ? known : configured);
        leftAt.keySet().retainAll(known);
        leftAt.put(node, ++departures);
        Collections.shuffle(candidates);
        preferred = Collections.min(candidates, Comparator.comparingLong(other -> leftAt.getOrDefault(other, 0L)));
    }
}
