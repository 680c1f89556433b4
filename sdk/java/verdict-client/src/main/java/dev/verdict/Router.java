package dev.verdict;

import io.grpc.Metadata;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.Comparator;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Predicate;

/**
 * Knows which node to call next. A node that leaves a call unanswered is suspected until it answers a probe or a call.
 * It is tried last, even if others name it as the leader: they forward calls.
 */
final class Router {
    private static final Metadata.Key<String> MEMBERS = Channels.header("verdict-members");
    private static final Metadata.Key<String> LEADER = Channels.header("verdict-leader-address");
    /** A node that has answered so recently is not suspected: it is the one call that takes long. */
    private static final long RECENT_MS = 400;

    final XidClock xidClock = new XidClock();
    private final List<String> configured;
    /** Replies may name nodes to which the token must not go. The configured ones forward calls to them. */
    private final Predicate<String> mayCall;
    /** For each node, the number of the last time that it was left. */
    private final Map<String, Long> leftAt = new HashMap<>();
    private final Map<String, Long> answeredAtMs = new HashMap<>();
    private final Set<String> suspects = new HashSet<>();
    /** Nodes whose probe has failed since any node has answered. More probes would keep a slow cluster slow. */
    private final Set<String> spared = new HashSet<>();
    private long departures;
    private List<String> members = List.of();
    private String preferred;

    Router(List<String> nodes, Predicate<String> mayCall) {
        this.mayCall = mayCall;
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

    synchronized Set<String> known() {
        Set<String> known = new LinkedHashSet<>(configured);
        members.stream().filter(mayCall).forEach(known::add);
        return known;
    }

    synchronized boolean mayBeBalancer(String node) {
        return configured.contains(node) && !members.isEmpty() && !members.contains(node);
    }

    /** Before the first reply, three or more addresses count as those of the nodes. */
    synchronized boolean mayRedial(String node) {
        return members.isEmpty() ? configured.size() < 3 && configured.contains(node) : mayBeBalancer(node);
    }

    synchronized List<String> suspects() {
        return suspects.isEmpty() ? List.of() : List.copyOf(suspects);
    }

    synchronized List<String> suspectsToProbe() {
        return suspects.isEmpty() ? List.of() : suspects.stream().filter(node -> !spared.contains(node)).toList();
    }

    synchronized void spare(String node) {
        spared.add(node);
    }

    synchronized void suspect(String node) {
        suspects.add(node);
        leave(node);
    }

    synchronized void recordSignOfLife(String node) {
        answeredAtMs.put(node, Calls.nowMillis());
        spared.clear();
    }

    /** The answer may be an error. */
    synchronized void recordAnswer(String node) {
        recordSignOfLife(node);
        suspects.remove(node);
        if (suspects.contains(preferred)) {
            preferred = node;
        }
    }

    synchronized boolean hasAnsweredSince(String node, long sinceMs) {
        return answeredAtMs.getOrDefault(node, sinceMs) > sinceMs;
    }

    /** Records the date for xids, and the members. The configured nodes stay, so an outdated list does no harm. */
    synchronized void learn(Metadata metadata) {
        xidClock.learn(metadata);
        String list = metadata.get(MEMBERS);
        if (list != null && !list.isEmpty()) {
            xidClock.stopAsking();
            List<String> before = members;
            members = Arrays.stream(list.split(",")).filter(address -> !address.isEmpty()).toList();
            if (!members.equals(before)) {
                suspects.retainAll(known());
                answeredAtMs.keySet().retainAll(known());
            }
        }
    }

    synchronized void recordSuccess(String node, Metadata headers) {
        recordAnswer(node);
        learn(headers);
        prefer(headers.get(LEADER));
    }

    /** Selects the next node, and returns how to repeat the call. */
    synchronized Failure.Retry recordFailure(String node, Failure failure) {
        if (!failure.isUnanswered()) {
            recordAnswer(node);
        } else if (!hasAnsweredSince(node, Calls.nowMillis() - RECENT_MS)) {
            suspects.add(node);
        }
        Failure.Retry retry = failure.retry();
        String leader = failure.detail().getLeaderAddress();
        if (retry == Failure.Retry.NEVER || retry == Failure.Retry.LATER || !leader.equals(node) && prefer(leader)) {
            return retry;
        }
        leave(node);
        return Failure.Retry.ANYWHERE;
    }

    private boolean prefer(String address) {
        if (address == null || address.isEmpty() || suspects.contains(address) || !mayCall.test(address)) {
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
        List<String> candidates = new ArrayList<>(known());
        leftAt.keySet().retainAll(candidates);
        leftAt.put(node, ++departures);
        Collections.shuffle(candidates);
        long lastProbeMs = Calls.nowMillis() - Probes.EVERY_MS;
        preferred = Collections.min(candidates, Comparator.<String, Boolean>comparing(suspects::contains)
                // During an election no node serves, and the silent leader is still the worst choice.
                .thenComparing(other -> suspects.contains(other) && !hasAnsweredSince(other, lastProbeMs))
                // A configured node follows a learnt one: this client may be unable to reach the members' network.
                .thenComparing(other -> !configured.contains(node) && !configured.contains(other))
                .thenComparingLong(other -> leftAt.getOrDefault(other, 0L)));
    }
}
