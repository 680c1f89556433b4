package dev.verdict.internal.participant;

import dev.verdict.v1.BranchId;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;

/** Lets the calls about one branch take turns. They wait here, without a connection. */
public final class BranchLocks {
    private final Map<BranchId, CountDownLatch> busy = new ConcurrentHashMap<>();

    public <T> T runAlone(BranchId branch, Callable<T> work) throws Exception {
        CountDownLatch ended = new CountDownLatch(1);
        CountDownLatch other;
        while ((other = busy.putIfAbsent(branch, ended)) != null) {
            other.await();
        }
        try {
            return work.call();
        } finally {
            busy.remove(branch);
            ended.countDown();
        }
    }
}
