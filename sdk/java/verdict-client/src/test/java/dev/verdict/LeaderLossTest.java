package dev.verdict;

import static dev.verdict.Support.LIMIT;
import static dev.verdict.Support.awaitEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import dev.verdict.testing.TestCluster;
import dev.verdict.v1.Branch;
import dev.verdict.v1.CommitRequest;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.PrepareRequest;
import dev.verdict.v1.PrepareResponse;
import java.time.Duration;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;

class LeaderLossTest {
    private static CommitRequest request(UUID xid) {
        return CommitRequest.newBuilder().setXid(Xids.toBytes(xid)).setVoteTimeoutMs(20_000)
                .addBranches(Branch.newBuilder().setNumber(1).setResource("seats")).build();
    }

    @Test
    void aCommitSurvivesTheLeaderAndIsUnknownWithoutAMajority() throws Exception {
        try (TestCluster cluster = TestCluster.start(3, "resources.seats = 'stream'");
                Verdict verdict = Support.client(cluster).build()) {
            int first = cluster.leader();
            AtomicInteger prepares = new AtomicInteger();
            Recorder seats = new Recorder() {
                @Override
                public PrepareResponse prepare(PrepareRequest request) throws Exception {
                    if (prepares.incrementAndGet() == 1) {
                        cluster.kill(first);
                    }
                    return super.prepare(request);
                }
            };
            verdict.attach(List.of("seats"), seats).awaitAttached(LIMIT);
            assertEquals(16, verdict.clusterId().length);
            verdict.expectCluster(verdict.clusterId());
            assertEquals("seats", verdict.listResources().get(0).getResource());

            UUID xid = Xids.next();
            assertEquals(Outcome.COMMITTED, verdict.commit(request(xid), LIMIT).getOutcome());
            awaitEquals("committed", () -> seats.states.get(Recorder.id(xid, 1)));

            cluster.kill(cluster.leader());
            UUID next = Xids.next();
            UnknownOutcomeException unknown = assertThrows(
                    UnknownOutcomeException.class, () -> verdict.commit(request(next), Duration.ofMillis(500)));
            assertEquals(next, unknown.xid().orElseThrow());

            cluster.restart(first);
            assertEquals(Outcome.COMMITTED, verdict.commit(request(next), LIMIT).getOutcome());
        }
    }
}
