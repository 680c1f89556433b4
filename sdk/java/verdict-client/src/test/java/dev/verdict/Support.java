package dev.verdict;

import static org.junit.jupiter.api.Assertions.assertEquals;

import dev.verdict.testing.TestCluster;
import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.Callable;

/** What several tests need. */
final class Support {
    /** Only a failing test waits this long. */
    static final Duration LIMIT = Duration.ofSeconds(30);

    private Support() {
    }

    static Verdict.Builder client(TestCluster cluster) {
        return Verdict.builder().ignoreEnvironment().nodes(cluster.nodes());
    }

    static <T> void awaitEquals(T expected, Callable<T> actual) throws Exception {
        long by = System.nanoTime() + LIMIT.toNanos();
        while (!Objects.equals(expected, actual.call()) && System.nanoTime() - by < 0) {
            Thread.sleep(10);
        }
        assertEquals(expected, actual.call());
    }
}
