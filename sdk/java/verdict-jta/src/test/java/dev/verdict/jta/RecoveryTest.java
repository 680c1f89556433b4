package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.protobuf.ByteString;
import dev.verdict.Xids;
import dev.verdict.jta.internal.xa.BranchXid;
import dev.verdict.servers.Await;
import dev.verdict.v1.BranchId;
import dev.verdict.v1.OnePhaseRequest;
import dev.verdict.v1.OnePhaseResponse;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.PrepareRequest;
import dev.verdict.v1.RecoverRequest;
import dev.verdict.v1.SettleRequest;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.Stamp;
import dev.verdict.v1.Vote;
import jakarta.transaction.SystemException;
import java.util.List;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.TimeUnit;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Resources of the kind xa: their names, and the branches that other instances have left. */
class RecoveryTest extends ScriptedBase {
    private XaRecovery recovery(String identity, MissingBranch policy) {
        return new XaRecovery("c", identity, () -> new RecoveryConnection(a, () -> { }), manager.cluster, policy);
    }

    private Stamp stamp() {
        return Stamp.newBuilder().setCluster(ByteString.copyFrom(client.clusterId())).build();
    }

    private SettleRequest request(UUID xid, String payload) {
        return SettleRequest.newBuilder().setStamp(stamp()).setPayload(ByteString.copyFromUtf8(payload))
                .setBranch(BranchId.newBuilder().setXid(Xids.toBytes(xid)).setNumber(1)).build();
    }

    private UUID prepare(String cluster, String resource) {
        UUID xid = Xids.next();
        a.prepared.put(new BranchXid(cluster, xid, 1, resource), XAResource.XA_OK);
        return xid;
    }

    @Test
    void recoveryOnlyInstanceRollsBackOrphansAndNothingElse() throws Exception {
        startManager(settings -> settings.recoveryOnly(true));
        assertThrows(SystemException.class, manager::begin);
        prepare("0".repeat(32), "a");
        prepare(manager.cluster.id, "other");
        Set<Xid> foreign = Set.copyOf(a.prepared.keySet());
        UUID orphan = prepare(manager.cluster.id, "a");
        Await.until("the orphan is rolled back", () -> a.prepared.keySet().equals(foreign));
        assertEquals(Outcome.ABORTED, client.get(orphan).getOutcome());
    }

    @Test
    void missingBranchIsJudgedAfterTwoScans() throws Exception {
        SettleRequest request = request(Xids.next(), "one");
        XaRecovery usual = recovery("one", MissingBranch.PRESUME_DONE);
        XaRecovery strict = recovery("one", MissingBranch.HAZARD);
        XaRecovery nameless = recovery("", MissingBranch.PRESUME_DONE);
        SettleRequest withoutPayload = request(Xids.next(), "");
        assertThrows(Exception.class, () -> strict.commit(request));
        assertThrows(Exception.class, () -> nameless.commit(withoutPayload));
        assertThrows(Exception.class, () -> usual.commit(withoutPayload));
        long started = System.nanoTime();
        Await.until("it is judged", () -> usual.commit(request) != null);
        assertTrue(System.nanoTime() - started >= TimeUnit.SECONDS.toNanos(10));
        assertEquals(Settlement.DONE, usual.commit(request).getSettlement());
        assertEquals("PRESUMED", usual.commit(request).getReason().getCode());
        assertEquals(Settlement.HEURISTIC_HAZARD, strict.commit(request).getSettlement());
        assertEquals(Settlement.HEURISTIC_HAZARD, nameless.commit(withoutPayload).getSettlement());
        assertThrows(Exception.class, () -> usual.commit(withoutPayload));
    }

    @Test
    void repeatedCommitGetsTheFirstAnswer() throws Exception {
        XaRecovery recovery = recovery("one", MissingBranch.HAZARD);
        SettleRequest committed = request(prepare(manager.cluster.id, "c"), "one");
        assertEquals(Settlement.DONE, recovery.commit(committed).getSettlement());
        SettleRequest rolledBack = request(prepare(manager.cluster.id, "c"), "one");
        a.fail("commit", XAException.XA_RBROLLBACK);
        assertEquals(Settlement.HEURISTIC_ROLLBACK, recovery.commit(rolledBack).getSettlement());
        a.prepared.clear();
        a.fail("commit", XAException.XAER_NOTA);
        assertEquals(Settlement.DONE, recovery.commit(committed).getSettlement());
        assertEquals(Settlement.HEURISTIC_ROLLBACK, recovery.commit(rolledBack).getSettlement());
    }

    @Test
    void rollbackThatTheOwnerHasSeenIsTheAnswer() throws Exception {
        XaRecovery recovery = recovery("one", MissingBranch.PRESUME_DONE);
        BranchXid branch = new BranchXid(manager.cluster.id, Xids.next(), 1, "c");
        recovery.recordFailure(branch, new XAException(XAException.XA_RBROLLBACK), true);
        assertEquals(Settlement.HEURISTIC_ROLLBACK, recovery.commit(request(branch.xid(), "one")).getSettlement());
    }

    @Test
    void doubtfulErrorIsAnsweredWithHazardAlthoughItBreaksTheConnection() throws Exception {
        XaRecovery recovery = new XaRecovery("c", "one", () -> new RecoveryConnection(a, a.script::clear),
                manager.cluster, MissingBranch.PRESUME_DONE);
        SettleRequest request = request(prepare(manager.cluster.id, "c"), "one");
        a.fail("recover", XAException.XAER_RMFAIL);
        a.script.put("commit", () -> {
            a.prepared.clear();
            throw new XAException(XAException.XAER_RMERR);
        });
        assertEquals(Settlement.HEURISTIC_HAZARD, recovery.commit(request).getSettlement());
    }

    @Test
    void anotherServerOrClusterGetsNoAnswer() {
        XaRecovery recovery = recovery("one", MissingBranch.PRESUME_DONE);
        UUID xid = prepare(manager.cluster.id, "c");
        assertThrows(Exception.class, () -> recovery.commit(request(xid, "two")));
        assertThrows(Exception.class, () -> recovery.rollback(request(xid, "two")));
        assertThrows(Exception.class, () -> recovery.commit(request(xid, "one").toBuilder().clearStamp().build()));
        assertCalls("", a);
    }

    @Test
    void answersComeFromTheScan() throws Exception {
        XaRecovery recovery = recovery("one", MissingBranch.PRESUME_DONE);
        SettleRequest listed = request(prepare(manager.cluster.id, "c"), "one");
        RecoverRequest scan = RecoverRequest.getDefaultInstance();
        PrepareRequest prepare = PrepareRequest.newBuilder().setStamp(stamp()).setBranch(listed.getBranch()).build();
        assertEquals(List.of(listed.getBranch()), recovery.recover(scan).getPreparedList());
        assertEquals(Vote.PREPARED, recovery.prepare(prepare).getVote());

        a.fail("rollback", XAException.XAER_NOTA);
        assertThrows(Exception.class, () -> recovery.rollback(listed));
        a.fail("recover", XAException.XAER_RMFAIL);
        assertThrows(XAException.class, () -> recovery.recover(scan));
        a.script.clear();

        OnePhaseRequest decide = OnePhaseRequest.newBuilder().setStamp(stamp()).setBranch(listed.getBranch()).build();
        assertEquals(OnePhaseResponse.Conclusion.FENCED, recovery.commitOnePhase(decide).getConclusion());
        assertEquals(Vote.REFUSED, recovery.prepare(prepare).getVote());
        assertEquals(Settlement.DONE, recovery.rollback(listed).getSettlement());
    }

    @ParameterizedTest
    @ValueSource(strings = {"unknown", "seats"})
    void wrongNameStopsTheStart(String name) {
        String text = assertThrows(IllegalStateException.class, () -> manager.register(name, "", () -> null))
                .getMessage();
        assertTrue(text.contains(name) && text.contains("UNKNOWN_RESOURCE"), text);
    }

    @Test
    void wrongClusterIdStopsTheStart() {
        String text = assertThrows(IllegalStateException.class,
                () -> startManager(settings -> settings.clusterId("1".repeat(32)))).getMessage();
        assertTrue(text.contains("INVALID"), text);
    }

    @Test
    void startDuringAnOutageChecksNamesLater() throws Exception {
        String id = manager.cluster.id;
        cluster.kill(1);
        try {
            startManager(settings -> settings.clusterId(id));
            manager.cluster.checkResource("unknown", "database");
            begin(first);
            assertEquals("returns", commit());
        } finally {
            cluster.restart(1);
        }
        UUID xid = begin(first, second);
        assertEquals("returns", commit());
        awaitEnded(xid, Outcome.COMMITTED);
        Await.until("the name is refused", () -> {
            try {
                manager.cluster.requireAccepted("unknown");
                return false;
            } catch (IllegalStateException refused) {
                return true;
            }
        });
    }
}
