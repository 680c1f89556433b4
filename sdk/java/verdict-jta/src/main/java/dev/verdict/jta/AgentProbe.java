package dev.verdict.jta;

import com.google.protobuf.ByteString;
import dev.verdict.Hold;
import dev.verdict.VerdictException;
import dev.verdict.jta.internal.xa.BranchXid;
import dev.verdict.jta.internal.xa.XaErrors;
import dev.verdict.v1.Branch;
import dev.verdict.v1.BranchStatus;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.TransactionStatus;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;

/**
 * Prepares a branch without work, and has the cluster's agent find and commit it. An application settles its own
 * branches, so otherwise only its crash would show that the agent lacks the right, or looks in another database
 * although the cluster could not compare the two.
 */
final class AgentProbe {
    private static final Logger LOG = System.getLogger(AgentProbe.class.getName());
    private static final Duration SETTLE_LIMIT = Duration.ofSeconds(5);
    private static final Duration POLL = Duration.ofMillis(20);

    private final Cluster cluster;
    private final Hold hold;
    private final BranchXid xid;
    private final Opener sessions;

    @FunctionalInterface
    interface Opener {
        DatabaseSession open() throws SQLException;
    }

    AgentProbe(Cluster cluster, String resource, Opener sessions) {
        this.cluster = cluster;
        this.sessions = sessions;
        hold = cluster.newHold();
        xid = new BranchXid(cluster.id, hold.xid(), 1, resource);
    }

    /** An outage of the cluster or of the agent's connection shows nothing, and is only logged. */
    void run() throws SQLException {
        try (hold) {
            hold.start();
            if (prepareAndDecide()) {
                awaitCommit();
            }
        } catch (XAException error) {
            throw new SQLException(xid.resource() + ": could not prepare a branch: " + XaErrors.describe(error), error);
        } catch (VerdictException error) {
            warn(error.getMessage());
        }
    }

    /** MariaDB and MySQL let the agent commit only after this session has ended. */
    private boolean prepareAndDecide() throws SQLException, XAException {
        DatabaseSession session = sessions.open();
        try {
            DatabaseResource database = (DatabaseResource) session.getXAResource();
            database.checkDatabase();
            database.startEmpty(xid);
            database.beforePrepare(xid);
            database.end(xid, XAResource.TMSUCCESS);
            database.prepare(xid);
            // Without a vote, so that the agent has to find the branch.
            TransactionStatus status = cluster.decide(xid.xid(), List.of(Branch.newBuilder().setNumber(xid.number())
                    .setResource(xid.resource()).setPayload(ByteString.copyFromUtf8(database.payload())).build()),
                    () -> { });
            if (status.getOutcome() == Outcome.COMMITTED) {
                return true;
            }
            rollBack(database);
            if (status.getReason().getCode().equals("REFUSED")) {
                throw new IllegalStateException("the cluster's resource " + xid.resource() + " is another database "
                        + "than that of this data source, so nobody would free its locks after a crash. Compare the "
                        + "name and the JDBC URL with the nodes' connection string");
            }
            warn(status.getReason().getText());
            return false;
        } finally {
            session.disconnect();
            session.close();
        }
    }

    private void rollBack(DatabaseResource database) throws XAException {
        try {
            database.rollback(xid);
        } catch (XAException error) {
            if (error.errorCode != XAException.XAER_NOTA) {
                throw error;
            }
        }
    }

    private void awaitCommit() throws SQLException, XAException {
        long limit = System.nanoTime() + SETTLE_LIMIT.toNanos();
        Optional<BranchStatus> branch = findUnsettled();
        while (branch.isPresent() && System.nanoTime() - limit < 0) {
            try {
                Thread.sleep(POLL.toMillis());
            } catch (InterruptedException error) {
                Thread.currentThread().interrupt();
                throw new SQLException(xid.resource() + ": the start was interrupted", error);
            }
            branch = findUnsettled();
        }
        if (branch.isEmpty()) {
            return;
        }
        String problem = branch.get().getLastError();
        if (problem.isEmpty()) {
            warn("its agent is slow");
            return;
        }
        DatabaseSession session = sessions.open();
        try {
            session.getXAResource().commit(xid, false);
        } catch (XAException error) {
            warn(problem);
            return;
        } finally {
            session.close();
        }
        throw new IllegalStateException("the cluster cannot commit this application's branches in " + xid.resource()
                + ". Let the nodes connect with the application's role, or as a superuser: " + problem);
    }

    private Optional<BranchStatus> findUnsettled() {
        return cluster.get(xid.xid()).getBranchesList().stream()
                .filter(branch -> branch.getSettlement() == Settlement.SETTLEMENT_UNSPECIFIED).findFirst();
    }

    private void warn(String why) {
        LOG.log(Level.WARNING, "could not check that the cluster reaches the database " + xid.resource() + ": " + why);
    }
}
