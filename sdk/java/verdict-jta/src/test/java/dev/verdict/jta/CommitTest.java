package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.servers.Await;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.State;
import jakarta.transaction.RollbackException;
import jakarta.transaction.Status;
import jakarta.transaction.SystemException;
import jakarta.transaction.Transaction;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.function.BooleanSupplier;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** What each result of an XA call and of the cluster means for commit. */
class CommitTest extends ScriptedBase {
    @Test
    void twoBranchesCommitThroughTheCluster() throws Exception {
        UUID xid = begin(first, second);
        b.script.put("commit", () -> assertEquals(Outcome.COMMITTED, client.get(xid).getOutcome()));
        assertEquals("returns", commit());
        assertCalls("start end prepare commit", a);
        assertCalls("start end prepare commit", b);
        assertEquals(List.of("before", "after " + Status.STATUS_COMMITTED), events);
        awaitEnded(xid, Outcome.COMMITTED);
    }

    @ParameterizedTest
    @CsvSource({
        ", returns, 3", "XA_RBROLLBACK, RollbackException, 4", "XA_HEURCOM, returns, 3",
        "XA_HEURRB, HeuristicRollbackException, 4", "XA_HEURMIX, HeuristicMixedException, 5",
        "XA_HEURHAZ, HeuristicMixedException, 5", "XAER_RMFAIL, OutcomeUnknownException, 5",
        "0, OutcomeUnknownException, 5"})
    void oneBranchCommitsInOnePhase(String error, String result, int status) throws Exception {
        if (error != null) {
            a.fail("onePhase", Scripted.code(error));
        }
        UUID xid = begin(first);
        assertEquals(result, commit());
        assertCalls("start end onePhase" + (error != null && error.contains("HEUR") ? " forget" : ""), a);
        assertEquals(List.of("before", "after " + status), events);
        assertUnknownToCluster(xid);
    }

    @Test
    void readOnlyBranchesAndRollbacksDoNotCallTheCluster() throws Exception {
        a.vote = XAResource.XA_RDONLY;
        b.vote = XAResource.XA_RDONLY;
        UUID xid = begin(first, second);
        assertEquals("returns", commit());
        assertUnknownToCluster(xid);
        xid = begin(first, second);
        manager.rollback();
        assertUnknownToCluster(xid);
        assertCalls("start end prepare start fail rollback", b);
    }

    @Test
    void readOnlyBranchGetsNoOutcome() throws Exception {
        a.vote = XAResource.XA_RDONLY;
        UUID xid = begin(first, second);
        assertEquals("returns", commit());
        assertCalls("start end prepare", a);
        awaitEnded(xid, Outcome.COMMITTED);
    }

    @Test
    void failedStartMarksForRollback() throws Exception {
        b.fail("start", XAException.XAER_RMERR);
        begin(first);
        assertThrows(SystemException.class, () -> manager.getTransaction().enlistResource(second));
        assertEquals(Status.STATUS_MARKED_ROLLBACK, manager.getStatus());
        assertEquals("RollbackException", commit());
        assertCalls("start fail rollback", a);
    }

    @Test
    void failedEndRollsBack() throws Exception {
        b.fail("end", XAException.XAER_RMFAIL);
        UUID xid = begin(first, second);
        assertInstanceOf(XAException.class, assertThrows(RollbackException.class, manager::commit).getCause());
        assertCalls("start end rollback", a);
        assertCalls("start end rollback", b);
        assertUnknownToCluster(xid);
    }

    @Test
    void firstRefusalNeedsNoCluster() throws Exception {
        a.fail("prepare", XAException.XA_RBINTEGRITY);
        UUID xid = begin(first, second);
        assertEquals("RollbackException", commit());
        assertCalls("start end rollback", b);
        assertUnknownToCluster(xid);
    }

    @ParameterizedTest
    @CsvSource({"XA_RBDEADLOCK, start end prepare", "XAER_RMFAIL, start end prepare rollback"})
    void refusalIsRecordedBeforePreparedBranchesRollBack(String error, String calls) throws Exception {
        b.fail("prepare", Scripted.code(error));
        UUID xid = begin(first, second);
        a.script.put("rollback", () -> assertEquals(Outcome.ABORTED, client.get(xid).getOutcome()));
        Throwable cause = assertThrows(RollbackException.class, manager::commit).getCause();
        assertEquals(Scripted.code(error), ((XAException) cause).errorCode);
        assertCalls("start end prepare rollback", a);
        assertCalls(calls, b);
        awaitEnded(xid, Outcome.ABORTED);
    }

    @Test
    void branchThatMayBePreparedStaysUnsettledUntilItIsRolledBack() throws Exception {
        b.fail("prepare", XAException.XAER_RMFAIL);
        b.fail("rollback", XAException.XAER_RMFAIL);
        recoveryOfB.fail("rollback", XAException.XAER_RMFAIL);
        UUID xid = begin(first, second);
        assertEquals("RollbackException", commit());
        Await.until("recovery has tried", () -> recoveryOfB.calls.contains("rollback"));
        assertEquals(State.DECIDED, client.get(xid).getState());
        recoveryOfB.script.clear();
        awaitEnded(xid, Outcome.ABORTED);
    }

    @ParameterizedTest
    @CsvSource({
        "commit, XA_HEURCOM, returns, DONE", "commit, XA_HEURRB, HeuristicMixedException, HEURISTIC_ROLLBACK",
        "commit, XA_HEURMIX, HeuristicMixedException, HEURISTIC_MIXED",
        "commit, XA_HEURHAZ, HeuristicMixedException, HEURISTIC_HAZARD",
        "commit, XA_RBROLLBACK, HeuristicMixedException, HEURISTIC_ROLLBACK",
        "rollback, XA_HEURRB, RollbackException, DONE", "rollback, XA_RBROLLBACK, RollbackException, DONE",
        "rollback, XA_HEURCOM, HeuristicMixedException, HEURISTIC_COMMIT"})
    void certainResultsAreReported(String call, String error, String result, Settlement settlement) throws Exception {
        a.fail(call, Scripted.code(error));
        if (call.equals("rollback")) {
            b.fail("prepare", XAException.XA_RBROLLBACK);
        }
        UUID xid = begin(first, second);
        BooleanSupplier isRecorded = () -> settlement == Settlement.DONE
                ? client.get(xid).getState() == State.ENDED : Cluster.settlementOf(client.get(xid), 1) == settlement;
        recoveryOfA.script.put("forget", () -> events.add("forgot, recorded: " + isRecorded.getAsBoolean()));
        assertEquals(result, commit());
        Await.until("it is recorded and forgotten", () -> isRecorded.getAsBoolean() && a.prepared.isEmpty());
        assertEquals(error.contains("HEUR"), events.contains("forgot, recorded: true"));
        assertFalse(events.contains("forgot, recorded: false") || a.calls.contains("forget"));
    }

    @Test
    void failedRollbackOfUnpreparedBranchIsRepeated() throws Exception {
        a.fail("rollback", XAException.XAER_RMERR);
        recoveryOfA.fail("rollback", XAException.XAER_RMFAIL);
        begin(first);
        manager.rollback();
        Await.until("it is repeated", () -> recoveryOfA.calls.size() > 2 && a.last.equals(recoveryOfA.last));
    }

    @Test
    void allBranchesRolledBackAgainstTheDecision() throws Exception {
        a.fail("commit", XAException.XA_HEURRB);
        b.fail("commit", XAException.XA_RBROLLBACK);
        begin(first, second);
        assertEquals("HeuristicRollbackException", commit());
    }

    @Test
    void uncertainResultsAreLeftToTheCluster() throws Exception {
        List<UUID> xids = new ArrayList<>();
        recoveryOfA.fail("commit", XAException.XA_RETRY);
        for (String error : List.of("XA_RETRY", "XAER_RMFAIL", "XAER_RMERR", "XAER_NOTA", "0")) {
            a.fail("commit", Scripted.code(error));
            xids.add(begin(first, second));
            assertEquals("returns", commit());
        }
        for (UUID xid : xids) {
            Await.until("b is reported", () -> Cluster.settlementOf(client.get(xid), 2) == Settlement.DONE);
            assertEquals(Settlement.SETTLEMENT_UNSPECIFIED, Cluster.settlementOf(client.get(xid), 1));
        }
        recoveryOfA.script.clear();
        for (UUID xid : xids) {
            awaitEnded(xid, Outcome.COMMITTED);
        }
    }

    @ParameterizedTest
    @CsvSource({"XAER_RMERR", "XAER_NOTA", "XAER_PROTO", "0"})
    void branchThatIsMissingAfterDoubtfulErrorIsHazard(String error) throws Exception {
        a.script.put("commit", () -> {
            a.prepared.clear();
            throw new XAException(Scripted.code(error));
        });
        UUID xid = begin(first, second);
        assertEquals("HeuristicMixedException", commit());
        Await.until("it is recorded", () -> Cluster.settlementOf(client.get(xid), 1) == Settlement.HEURISTIC_HAZARD);
    }

    @Test
    void doubtfulErrorThatComesAfterThePresumptionIsHazard() throws Exception {
        UUID xid = begin(second, first);
        a.script.put("commit", () -> {
            a.prepared.clear();
            Await.until("it is presumed done", () -> client.get(xid).getState() == State.ENDED);
            throw new XAException(XAException.XAER_RMERR);
        });
        assertEquals("HeuristicMixedException", commit());
        String audit = cluster.run("audit");
        assertTrue(audit.contains("hazard: branch 2 (a) of " + xid), audit);
    }

    @Test
    void branchThatIsListedAfterDoubtfulErrorIsCommittedAgain() throws Exception {
        a.fail("commit", XAException.XAER_RMERR);
        UUID xid = begin(first, second);
        assertEquals("returns", commit());
        assertTrue(a.prepared.isEmpty());
        awaitEnded(xid, Outcome.COMMITTED);
    }

    @Test
    void doubtfulErrorInRecoveryIsNotPresumedDone() throws Exception {
        a.fail("commit", XAException.XAER_RMFAIL);
        recoveryOfA.script.put("commit", () -> {
            a.prepared.clear();
            recoveryOfA.script.clear();
            throw new XAException(XAException.XAER_RMERR);
        });
        UUID xid = begin(first, second);
        assertEquals("returns", commit());
        Await.until("it is recorded", () -> Cluster.settlementOf(client.get(xid), 1) == Settlement.HEURISTIC_HAZARD);
    }

    @Test
    void listingDoesNotCountForLaterDoubtfulError() throws Exception {
        a.fail("commit", XAException.XAER_RMERR);
        Thread owner = Thread.currentThread();
        List<Thread> attempts = new ArrayList<>();
        recoveryOfA.script.put("commit", () -> {
            if (Thread.currentThread() == owner && attempts.add(owner) && attempts.size() == 2) {
                a.prepared.clear();
                recoveryOfA.fail("recover", XAException.XAER_RMFAIL);
            }
            throw new XAException(XAException.XAER_RMERR);
        });
        UUID xid = begin(first, second);
        assertEquals("HeuristicMixedException", commit());
        recoveryOfA.script.clear();
        Await.until("it is recorded", () -> Cluster.settlementOf(client.get(xid), 1) == Settlement.HEURISTIC_HAZARD);
    }

    @Test
    void doubtfulErrorIsHazardIfNothingCanBeListedAndTheBranchStillCommits() throws Exception {
        a.fail("commit", XAException.XAER_RMFAIL);
        recoveryOfA.script.put("commit", () -> {
            recoveryOfA.fail("recover", XAException.XAER_RMFAIL);
            throw new XAException(XAException.XAER_RMERR);
        });
        UUID xid = begin(first, second);
        assertEquals("returns", commit());
        Await.until("it is recorded", () -> Cluster.settlementOf(client.get(xid), 1) == Settlement.HEURISTIC_HAZARD);
        recoveryOfA.script.clear();
        Await.until("the branch has ended", a.prepared::isEmpty);
        assertTrue(!recoveryOfA.calls.contains("rollback"), recoveryOfA.calls.toString());
    }

    @Test
    void lostReportOfDamageIsRepeated() throws Exception {
        recoveryOfA.fail("commit", XAException.XAER_RMFAIL);
        a.script.put("commit", () -> {
            cluster.kill(1);
            throw new XAException(XAException.XA_RBROLLBACK);
        });
        UUID xid = begin(first, second);
        try {
            assertEquals("HeuristicMixedException", commit());
        } finally {
            cluster.restart(1);
        }
        Await.until("it is recorded", () -> Cluster.settlementOf(client.get(xid), 1) == Settlement.HEURISTIC_ROLLBACK);
    }

    @Test
    void heuristicCommitOfUnpreparedBranchIsNoRollback() throws Exception {
        a.fail("rollback", XAException.XA_HEURCOM);
        begin(first);
        manager.setRollbackOnly();
        assertEquals("HeuristicMixedException", commit());
        assertCalls("start fail rollback forget", a);
    }

    @Test
    void abortAtTheClusterOvertakesPrepare() throws Exception {
        UUID xid = begin(first, second);
        b.script.put("prepare", () -> client.rollback(xid, "an operator has ended it"));
        assertTrue(assertThrows(RollbackException.class, manager::commit).getMessage().contains("an operator"));
        awaitEnded(xid, Outcome.ABORTED);
    }

    @Test
    void refusedCommitIsFollowedByRollback() throws Exception {
        UUID xid = begin();
        // More than a transaction may have.
        for (int count = 0; count < 300; count++) {
            manager.getTransaction().enlistResource(
                    new NamedResource("a", a.secondConnection(), ((NamedResource) first).recovery));
        }
        assertEquals("RollbackException", commit());
        awaitEnded(xid, Outcome.ABORTED);
    }

    @Test
    void unknownOutcomeIsRepeatedInTheBackground() throws Exception {
        startManager(settings -> settings.outcomeTimeout(Duration.ofMillis(300)));
        UUID xid = begin(first, second);
        Transaction transaction = manager.getTransaction();
        cluster.kill(1);
        try {
            assertEquals(xid, assertThrows(OutcomeUnknownException.class, manager::commit).xid());
            assertEquals(Status.STATUS_UNKNOWN, transaction.getStatus());
            assertCalls("start end prepare", a);
            b.fail("prepare", XAException.XA_RBROLLBACK);
            begin(first, second);
            assertEquals("RollbackException", commit());
            assertEquals(2, a.prepared.size());
        } finally {
            cluster.restart(1);
        }
        awaitEnded(xid, Outcome.COMMITTED);
    }

    @Test
    void interruptedThreadStillCommits() throws Exception {
        begin(first, second);
        Thread.currentThread().interrupt();
        assertEquals("returns", commit());
        assertTrue(Thread.interrupted());
    }

    @Test
    void longTransactionIsRegisteredAndEnded() throws Exception {
        manager.setTransactionTimeout(7200);
        for (XAResource[] resources : List.of(new XAResource[] {first}, new XAResource[] {first, second})) {
            UUID xid = begin(resources);
            assertEquals(State.ACTIVE, client.get(xid).getState());
            assertEquals("returns", commit());
            awaitEnded(xid, Outcome.COMMITTED);
        }
        UUID xid = begin(first);
        manager.rollback();
        awaitEnded(xid, Outcome.ABORTED);
    }

    @Test
    void closeWaitsForCommitsAndRollsBackTheRest() throws Exception {
        begin(second);
        Transaction idle = manager.suspend();
        UUID xid = begin(first, second);
        Thread closer = new Thread(manager::close);
        manager.closeLast(() -> events.add("closed after " + a.calls));
        a.script.put("prepare", () -> {
            closer.start();
            Await.until("the other is rolled back", () -> idle.getStatus() == Status.STATUS_ROLLEDBACK);
        });
        assertEquals("returns", commit());
        closer.join();
        assertTrue(events.contains("closed after [start, end, prepare, commit]"), events.toString());
        awaitEnded(xid, Outcome.COMMITTED);
        assertThrows(SystemException.class, manager::begin);
    }

    @Test
    void backgroundWorkIsBounded() {
        try (Retries retries = new Retries()) {
            for (int count = 0; count < Retries.CAPACITY + 2; count++) {
                retries.add("wait " + count, () -> false);
            }
            assertEquals(Retries.CAPACITY, retries.size());
        }
    }
}
