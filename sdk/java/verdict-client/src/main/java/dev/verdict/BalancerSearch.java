package dev.verdict;

/** Finds the leader behind a TCP load balancer. Followers forward no streams, but a new connection may reach it. */
final class BalancerSearch {
    static final long DIAL_PAUSE_MS = 20;
    /** A random choice among three nodes misses the leader in one of 650 such rounds. */
    private static final int DIALS_PER_ROUND = 16;
    /** Longer than followers name a leader that has failed. */
    private static final long STICKY_AFTER_MS = 5000;

    private final Router router;
    private String address = "";
    private boolean isDialing;
    private long misses;
    private long firstMissAtMs;
    private volatile String sticky;

    BalancerSearch(Router router) {
        this.router = router;
    }

    /** Each attempt there needs a new connection. */
    String address() {
        return address;
    }

    /** Whether the next attempt goes to the balancer, after a short pause. */
    boolean isDialing() {
        return isDialing;
    }

    /** The text of a failure, or its cause if that is a sticky balancer. */
    String explain(Failure failure) {
        String cause = sticky;
        return cause == null ? failure.text() : cause;
    }

    void recordEnd(String node, boolean wasOpen, Failure end) {
        String leader = end.detail().getLeaderAddress();
        if (wasOpen) {
            restart(router.mayBeBalancer(node) ? node : "");
        } else if (end.retry() == Failure.Retry.AT_LEADER && !leader.isEmpty() && router.mayBeBalancer(node)) {
            address = node;
            if (isDialing) {
                recordMiss(leader);
            }
        } else if (node.equals(address)) {
            restart(node);
        } else {
            isDialing = !address.isEmpty() && end.isUnanswered();
        }
    }

    private void restart(String at) {
        address = at;
        isDialing = false;
        misses = 0;
        sticky = null;
    }

    private void recordMiss(String leader) {
        if (misses++ == 0) {
            firstMissAtMs = Calls.nowMillis();
        }
        if (sticky == null && misses >= 2 * DIALS_PER_ROUND && Calls.nowMillis() - firstMissAtMs >= STICKY_AFTER_MS) {
            sticky = address + " leads only to followers, and the leader at " + leader
                    + " is not reachable from here. A sticky load balancer is not supported: see docs/proxies.md";
            Calls.LOG.log(System.Logger.Level.ERROR, "could not attach to the cluster, will retry: " + sticky);
        }
        isDialing = sticky == null && misses % DIALS_PER_ROUND != 0;
    }
}
