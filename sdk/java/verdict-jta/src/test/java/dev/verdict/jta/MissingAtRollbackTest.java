package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;

import dev.verdict.servers.Await;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.Settlement;
import java.util.UUID;
import javax.transaction.xa.XAException;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;

/** A prepared branch that is missing when it has to roll back may have been committed by hand. */
@EnabledIfEnvironmentVariable(named = "VERDICT_TEST_FULL", matches = "1", disabledReason = "takes long")
class MissingAtRollbackTest extends ScriptedBase {
    private UUID beginAbort() throws Exception {
        b.fail("prepare", XAException.XA_RBROLLBACK);
        return begin(first, second);
    }

    private void awaitHazard(UUID xid) throws InterruptedException {
        Await.until("it is recorded", () -> Cluster.settlementOf(client.get(xid), 1) == Settlement.HEURISTIC_HAZARD);
    }

    @Test
    void isHazardAlthoughRecoveryLooksFirst() throws Exception {
        UUID xid = beginAbort();
        a.script.put("rollback", () -> {
            a.prepared.clear();
            Await.until("recovery has looked", () -> recoveryOfA.calls.contains("rollback"));
        });
        assertEquals("HeuristicMixedException", commit());
        awaitHazard(xid);
    }

    @Test
    void isHazardIfTheBranchesCannotBeListed() throws Exception {
        UUID xid = beginAbort();
        recoveryOfA.fail("recover", XAException.XAER_RMFAIL);
        a.script.put("rollback", a.prepared::clear);
        assertEquals("HeuristicMixedException", commit());
        awaitHazard(xid);
    }

    @Test
    void isHazardAfterThePresumption() throws Exception {
        UUID xid = beginAbort();
        a.script.put("rollback", () -> {
            a.prepared.clear();
            awaitEnded(xid, Outcome.ABORTED);
        });
        assertEquals("HeuristicMixedException", commit());
    }

    @Test
    void isHazardAfterLostReplyIfTheSettingSaysSo() throws Exception {
        startManager(settings -> settings.missingBranch(MissingBranch.HAZARD));
        UUID xid = beginAbort();
        a.script.put("rollback", () -> {
            a.prepared.clear();
            throw new XAException(XAException.XAER_RMFAIL);
        });
        commit();
        awaitHazard(xid);
    }

    @Test
    void isHazardAfterEarlierAbortIfTheSettingSaysSo() throws Exception {
        startManager(settings -> settings.missingBranch(MissingBranch.HAZARD));
        client.rollback(begin(first, second), "cancelled");
        a.script.put("rollback", a.prepared::clear);
        assertEquals("HeuristicMixedException", commit());
    }

    @Test
    void isNoHazardIfItWasNeverPrepared() throws Exception {
        startManager(settings -> settings.missingBranch(MissingBranch.HAZARD));
        a.fail("prepare", XAException.XAER_RMFAIL);
        UUID xid = begin(first, second);
        assertEquals("RollbackException", commit());
        awaitEnded(xid, Outcome.ABORTED);
    }

    @Test
    void isNoHazardIfTheClusterHasRolledItBack() throws Exception {
        UUID xid = beginAbort();
        a.script.put("rollback", () -> awaitEnded(xid, Outcome.ABORTED));
        assertEquals("RollbackException", commit());
    }
}
