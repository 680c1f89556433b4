package dev.verdict.jta;

import dev.verdict.Hold;
import dev.verdict.Verdict;
import dev.verdict.jta.internal.xa.BranchXid;
import dev.verdict.v1.Branch;
import dev.verdict.v1.CheckDatabaseRequest;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.TransactionStatus;
import dev.verdict.v1.Vote;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.UUID;

/** Takes the place of the cluster in test mode. It accepts all resources, and decides without a record. */
final class NoCluster extends Cluster {
    private static final Logger LOG = System.getLogger(NoCluster.class.getName());

    NoCluster(Verdict client) {
        super(client, "0".repeat(32), Duration.ZERO, null);
        LOG.log(Level.WARNING, """
                started without a cluster
                ********************************************************************************
                VERDICT IS IN TEST MODE (verdict.test-mode). NEVER USE IT IN PRODUCTION.
                Decisions are not recorded, and nothing is recovered. A crash can leave
                a transaction half committed, and its locks held.
                ********************************************************************************""");
    }

    @Override
    void checkResource(String name, String kind) {
    }

    @Override
    void checkDatabase(CheckDatabaseRequest location) {
    }

    @Override
    void checkDatabaseAtStart(CheckDatabaseRequest location) {
    }

    @Override
    Hold begin(Duration timeout) {
        return newHold();
    }

    @Override
    void endRegistered(UUID xid, boolean hasCommitted) {
    }

    @Override
    TransactionStatus decide(UUID xid, List<Branch> votes, Runnable onEnd) {
        onEnd.run();
        boolean isRefused = votes.stream().anyMatch(each -> each.getVote() == Vote.REFUSED);
        TransactionStatus.Builder status =
                TransactionStatus.newBuilder().setOutcome(isRefused ? Outcome.ABORTED : Outcome.COMMITTED);
        // This counts for a branch that the application fails to settle, since nothing repeats the decision.
        votes.stream().filter(each -> each.getVote() == Vote.PREPARED).forEach(each ->
                status.addBranchesBuilder().setNumber(each.getNumber()).setSettlement(Settlement.HEURISTIC_HAZARD));
        return status.build();
    }

    @Override
    boolean reportDoubt(BranchXid branch, String error) {
        return true;
    }
}
