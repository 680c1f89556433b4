package dev.verdict;

import static dev.verdict.Support.LIMIT;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.testing.TestCluster;
import dev.verdict.v1.PrepareRequest;
import dev.verdict.v1.PrepareResponse;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;

class SilentLeaderTest {
    /** Without probes, an attempt waits this long for a frozen node. */
    private static final Duration LONG = Duration.ofSeconds(60);

    private static void freeze(TestCluster cluster, int node) throws Exception {
        String folder = cluster.folder().resolve("node-" + node).toString();
        long pid = ProcessHandle.current().children()
                .filter(child -> child.info().commandLine().orElse("").contains(folder)).findAny().orElseThrow().pid();
        assertEquals(0, new ProcessBuilder("kill", "-s", "STOP", Long.toString(pid)).start().waitFor());
    }

    private static Result commit(Verdict verdict) {
        Transaction transaction = verdict.transaction().voteTimeout(LONG);
        transaction.add("seats", "A3");
        transaction.add("seats", "A4");
        return transaction.commit();
    }

    private static Saga saga(Verdict verdict) {
        Saga saga = verdict.saga().timeLimit(LONG);
        saga.step("seats", "A3");
        return saga;
    }

    @Test
    void callsAndParticipantsLeaveAFrozenLeader() throws Exception {
        CountDownLatch asked = new CountDownLatch(4);
        CountDownLatch frozen = new CountDownLatch(1);
        Recorder seats = new Recorder() {
            @Override
            public PrepareResponse prepare(PrepareRequest request) throws Exception {
                asked.countDown();
                frozen.await(LIMIT.toSeconds(), TimeUnit.SECONDS);
                return super.prepare(request);
            }
        };
        ExecutorService threads = Executors.newCachedThreadPool();
        try (TestCluster cluster = TestCluster.start(3, "resources.seats = 'stream'");
                Verdict service = Support.client(cluster).build();
                Verdict verdict = Support.client(cluster).build()) {
            service.attach(List.of("seats"), seats).awaitAttached(LIMIT);
            int leader = cluster.leader();
            // The reply names the leader.
            verdict.listResources();
            List<Callable<Result>> calls =
                    List.of(() -> commit(verdict), () -> saga(verdict).run(), () -> saga(verdict).start().await(LONG));
            List<Future<Result>> results = new ArrayList<>(calls.stream().map(threads::submit).toList());
            assertTrue(asked.await(LIMIT.toSeconds(), TimeUnit.SECONDS));
            freeze(cluster, leader);
            frozen.countDown();
            calls.forEach(call -> results.add(threads.submit(call)));
            for (Future<Result> result : results) {
                assertTrue(result.get(20, TimeUnit.SECONDS).isCommitted());
            }
            cluster.kill(leader);
        } finally {
            threads.shutdownNow();
        }
    }

    @Test
    void aSuspectedLeaderGetsNoCallsUntilItAnswers() {
        Router router = new Router(List.of("leader:1"), node -> true);
        router.learn(Router.headers("leader:1", "leader:1,follower:1"));
        router.suspect("leader:1");
        router.recordSuccess("follower:1", Router.headers("leader:1", ""));
        router.leave("follower:1");
        assertEquals("follower:1", router.preferred());
        router.recordAnswer("leader:1");
        router.recordSuccess("follower:1", Router.headers("leader:1", ""));
        assertEquals("leader:1", router.preferred());
    }
}
