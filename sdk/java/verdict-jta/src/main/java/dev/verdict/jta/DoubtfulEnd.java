package dev.verdict.jta;

import dev.verdict.VerdictException;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.TransactionStatus;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Consumer;

/** Finds out how a prepared branch ended whose commit or rollback failed with an error that may mean the opposite. */
final class DoubtfulEnd {
    private static final Logger LOG = System.getLogger(DoubtfulEnd.class.getName());
    private static final Duration LIMIT = Duration.ofSeconds(5);
    /** Another instance may have settled the branch for the cluster, which records that a moment later. */
    private static final Duration RECORDING_LIMIT = Duration.ofSeconds(1);
    private static final Duration PAUSE = Duration.ofMillis(100);
    /** After that the cluster repeats the decision for a branch that is still prepared. */
    private static final int ATTEMPTS = 3;

    private final Cluster cluster;
    private final XaBranch branch;
    private final boolean commit;
    private final boolean isRecorded;
    private final Consumer<Settlement> report;

    /** {@code report} sends a settlement to the cluster. */
    DoubtfulEnd(Cluster cluster, XaBranch branch, TransactionStatus decided, Consumer<Settlement> report) {
        this.cluster = cluster;
        this.branch = branch;
        commit = decided.getOutcome() == Outcome.COMMITTED;
        isRecorded = commit || decided.getBranchesList().stream().anyMatch(it -> it.getNumber() == branch.xid.number());
        this.report = report;
    }

    /** What to tell the application. Unspecified if the branch is still prepared. */
    Settlement resolve() {
        if (branch.resource.recovery == null) {
            try {
                // The agent does not look for a branch whose vote came after the abort.
                if (!commit && branch.resource.wasCommitted(branch.xid)) {
                    return Settlement.HEURISTIC_COMMIT;
                }
            } catch (SQLException error) {
                LOG.log(Level.DEBUG, () -> "could not read the evidence of " + branch.xid, error);
            }
            // The agent has evidence. MariaDB lets it settle the branch only after this session has ended.
            branch.resource.disconnect();
            return awaitRecorded(LIMIT)
                    .orElse(branch.isDoubtful() ? Settlement.HEURISTIC_HAZARD : Settlement.SETTLEMENT_UNSPECIFIED);
        }
        long by = System.nanoTime() + LIMIT.toNanos();
        int listed = 0;
        do {
            try {
                Settlement settlement = retry();
                if (settlement != Settlement.SETTLEMENT_UNSPECIFIED || ++listed == ATTEMPTS) {
                    return settlement;
                }
            } catch (Exception error) {
                LOG.log(Level.DEBUG, () -> "could not look for " + branch.xid, error);
            }
        } while (pause(by));
        if (listed > 0 && !branch.resource.recovery.mayHaveEnded(branch.xid)) {
            return Settlement.SETTLEMENT_UNSPECIFIED;
        }
        // If the report of the error is lost, the cluster would presume a missing branch done.
        cluster.retries.add("look for " + branch.xid, () -> retry() != Settlement.SETTLEMENT_UNSPECIFIED);
        return Settlement.HEURISTIC_HAZARD;
    }

    private Settlement retry() throws Exception {
        Settlement settlement = branch.resource.recovery.retry(branch.xid, branch.vote().getPayload(), commit);
        // Nobody records how a branch ends whose vote came after the abort. Another instance has most likely ended it.
        if (settlement == Settlement.HEURISTIC_HAZARD && (isRecorded || branch.resource.recovery.presumesDone())) {
            settlement = awaitRecorded(RECORDING_LIMIT).orElse(settlement);
        }
        if (settlement != Settlement.SETTLEMENT_UNSPECIFIED) {
            report.accept(settlement);
        }
        return settlement;
    }

    private Optional<Settlement> awaitRecorded(Duration limit) {
        long by = System.nanoTime() + limit.toNanos();
        try {
            do {
                Settlement recorded = cluster.findSettlement(branch.xid);
                if (recorded == Settlement.DONE && branch.mayBePresumed()) {
                    break;
                }
                if (recorded != Settlement.SETTLEMENT_UNSPECIFIED) {
                    return Optional.of(recorded);
                }
            } while (pause(by));
        } catch (VerdictException error) {
            LOG.log(Level.WARNING, "could not ask the cluster how " + branch.xid + " ended: " + error.getMessage());
        }
        return Optional.empty();
    }

    /** Returns whether there is time left. */
    private static boolean pause(long by) {
        LockSupport.parkNanos(PAUSE.toNanos());
        return System.nanoTime() - by < 0;
    }
}
