package dev.verdict;

import static dev.verdict.Support.LIMIT;
import static dev.verdict.Support.awaitEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.testing.TestCluster;
import dev.verdict.v1.Branch;
import dev.verdict.v1.CommitRequest;
import dev.verdict.v1.ErrorDetail;
import dev.verdict.v1.MultiplexedCall;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.ReportSettledRequest;
import dev.verdict.v1.SettledBranch;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.State;
import dev.verdict.v1.TransactionStatus;
import dev.verdict.v1.Vote;
import io.grpc.Status;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

class MultiplexerTest {
    /** No participant runs, so only the client's report ends a transaction. */
    private static final String CONFIG = "resources.seats = 'stream'";

    private static CommitRequest request(UUID xid, String resource) {
        return CommitRequest.newBuilder().setXid(Xids.toBytes(xid))
                .addBranches(Branch.newBuilder().setNumber(1).setResource(resource).setVote(Vote.PREPARED)).build();
    }

    private static UUID commitAndReport(Verdict verdict) {
        UUID xid = Xids.next();
        TransactionStatus status = verdict.commit(request(xid, "seats"), LIMIT);
        assertEquals(Outcome.COMMITTED, status.getOutcome());
        assertEquals(xid, Xids.fromBytes(status.getXid()));
        verdict.reportSettled(ReportSettledRequest.newBuilder().setXid(status.getXid())
                .addBranches(SettledBranch.newBuilder().setNumber(1).setSettlement(Settlement.DONE)
                        .setCredential(status.getCredentials(0).getCredential())).build());
        return xid;
    }

    @Test
    void aBusyClientGetsEachOutcomeAndRefusalWhileTheLeaderDies() throws Exception {
        ExecutorService threads = Executors.newFixedThreadPool(16);
        try (TestCluster cluster = TestCluster.start(3, CONFIG); Verdict verdict = Support.client(cluster).build()) {
            int leader = cluster.leader();
            List<Future<UUID>> commits = new ArrayList<>();
            for (int count = 0; count < 900; count++) {
                boolean isWrong = count % 100 == 99;
                commits.add(threads.submit(() -> {
                    if (isWrong) {
                        RefusedException refused = assertThrows(RefusedException.class,
                                () -> verdict.commit(request(Xids.next(), "seat"), LIMIT));
                        assertEquals(ErrorDetail.Code.INVALID, refused.code());
                    }
                    return commitAndReport(verdict);
                }));
            }
            commits.get(300).get();
            cluster.kill(leader);
            for (Future<UUID> commit : commits) {
                commit.get();
            }
            UUID last = commitAndReport(verdict);
            awaitEquals(State.ENDED, () -> verdict.get(last).getState());
        } finally {
            threads.shutdownNow();
        }
    }

    @Test
    void oneThreadThatKeepsCommittingOpensAStream() throws Exception {
        try (TestCluster cluster = TestCluster.start(1, CONFIG); Verdict verdict = Support.client(cluster).build()) {
            commitAndReport(verdict);
            assertEquals(false, verdict.calls.hasStream());
            awaitEquals(true, () -> {
                IntStream.range(0, 20).forEach(count -> commitAndReport(verdict));
                return verdict.calls.hasStream();
            });
            UUID last = commitAndReport(verdict);
            awaitEquals(State.ENDED, () -> verdict.get(last).getState());
        }
    }

    @Test
    void aStreamAnswersItsCallsAndTakesNoneAfterItsEnd() throws Exception {
        try (TestCluster cluster = TestCluster.start(1, CONFIG); Verdict verdict = Support.client(cluster).build()) {
            commitAndReport(verdict);
            Multiplexer stream = Multiplexer.open(verdict.calls.channels, cluster.nodes().get(0));
            CompletableFuture<Status> answer = new CompletableFuture<>();
            UUID xid = Xids.next();
            awaitEquals(true, () -> answer.isDone() || stream.start(MultiplexedCall.Method.COMMIT,
                    request(xid, "seats").toByteString(), (body, status, metadata) -> answer.complete(status)));
            assertTrue(answer.get(LIMIT.toSeconds(), TimeUnit.SECONDS).isOk());
            assertEquals(Outcome.COMMITTED, verdict.get(xid).getOutcome());
            cluster.kill(1);
            awaitEquals(true, stream::hasEnded);
            assertEquals(false, stream.start(MultiplexedCall.Method.COMMIT, Xids.toBytes(xid), null));
        }
    }
}
