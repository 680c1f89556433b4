package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.Verdict;
import dev.verdict.Xids;
import dev.verdict.servers.Await;
import dev.verdict.testing.TestCluster;
import dev.verdict.v1.Branch;
import dev.verdict.v1.EnlistRequest;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.State;
import jakarta.transaction.RollbackException;
import jakarta.transaction.Status;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Calls between services with xa resources, without a transport. Another thread is the called service. */
class CallsTest extends ScriptedBase {
    /** With the short timeouts of the other tests, the node would settle the branches of a slow service itself. */
    @BeforeAll
    static void replaceCluster() {
        cluster.close();
        cluster = TestCluster.start(1, "timeouts.settle_grace = '30s'\nresources = { a = 'xa', b = 'xa' }");
    }

    private OutgoingCall call() throws RollbackException {
        return OutgoingCall.begin(manager, "shop").orElseThrow();
    }

    private static IncomingCall join(VerdictTransactionManager service, OutgoingCall call) {
        return IncomingCall.join(service, name -> List.of(call.headers().get(name)));
    }

    private String serve(OutgoingCall call, XAResource... resources) throws Exception {
        return manager.workers.submit(() -> {
            IncomingCall incoming = join(manager, call);
            for (XAResource resource : resources) {
                manager.getTransaction().enlistResource(resource);
            }
            return incoming.prepare();
        }).get();
    }

    private void assertRolledBack(String reason) {
        String text = assertThrows(RollbackException.class, manager::commit).getMessage();
        assertTrue(text.contains(reason), text);
    }

    @ParameterizedTest
    @ValueSource(strings = {"commit", "rollback"})
    void theServiceSettlesItsOnlyBranchBeforeTheCallerReturns(String end) throws Exception {
        UUID xid = begin();
        OutgoingCall call = call();
        call.end(serve(call, second));
        (end.equals("commit") ? (Scripted.Step) manager::commit : (Scripted.Step) manager::rollback).run();
        assertCalls("start end prepare " + end, b);
        assertEquals(State.ENDED, client.get(xid).getState());
        assertCalls("", recoveryOfB);
    }

    @Test
    void aRefusalRollsBackWhatTheServiceHasPrepared() throws Exception {
        b.fail("prepare", XAException.XA_RBINTEGRITY);
        begin();
        OutgoingCall call = call();
        call.end(serve(call, first, second));
        assertCalls("start end prepare rollback", a);
        assertThrows(RollbackException.class, this::call);
        assertRolledBack("the call to shop failed");
    }

    @Test
    void theCallerLearnsOfAHeuristicEnd() throws Exception {
        b.fail("commit", XAException.XA_HEURRB);
        begin(first);
        OutgoingCall call = call();
        call.end(serve(call, second));
        assertEquals("HeuristicMixedException", commit());
    }

    @Test
    void aCommitDuringACallRollsBack() throws Exception {
        UUID xid = begin(first);
        OutgoingCall call = call();
        String votes = serve(call, second);
        assertRolledBack("still running");
        assertEquals(Outcome.ABORTED, client.get(xid).getOutcome());
        assertTrue(call.end(votes).isPresent());
        awaitEnded(xid, Outcome.ABORTED);
        assertTrue(serve(call).contains("the request is late"));
    }

    @Test
    void aSuccessWithoutVotesCountsIfTheServiceHasEnlistedItself() throws Exception {
        UUID xid = begin(first);
        for (OutgoingCall.Reply reply : List.of(OutgoingCall.Reply.SUCCESS, OutgoingCall.Reply.ERROR)) {
            OutgoingCall call = call();
            int number = Integer.parseInt(call.headers().get("verdict-branch"));
            client.enlist(EnlistRequest.newBuilder().setXid(Xids.toBytes(xid))
                    .addBranches(Branch.newBuilder().setNumber(number).setResource("b")).build());
            assertEquals(reply == OutgoingCall.Reply.SUCCESS, call.end(null, reply).isEmpty());
        }
        assertRolledBack("lacks verdict-votes");
        begin();
        call().end(null, OutgoingCall.Reply.SUCCESS);
        assertRolledBack("lacks verdict-votes");
    }

    /** Serves a request that prepares nothing, and records its callbacks. */
    private String serveWithHook(VerdictTransactionManager service, OutgoingCall call, String name, Scripted.Step work)
            throws Exception {
        return service.workers.submit(() -> {
            IncomingCall incoming = join(service, call);
            service.getTransaction().registerSynchronization(recorder(" " + name, () -> { }));
            work.run();
            return incoming.prepare();
        }).get();
    }

    private void assertEnd(String name, int status) throws InterruptedException {
        Await.until(name + " has ended", () -> events.stream().anyMatch(each -> each.startsWith("after " + name)));
        assertTrue(events.contains("after " + name + " " + status), events.toString());
    }

    @ParameterizedTest
    @ValueSource(booleans = {false, true})
    void onlyTheAnsweredCopyCommitsOnTwoInstances(boolean prepares) throws Exception {
        try (var other = VerdictTransactionManager.builder(client).build()) {
            Scripted lost = b.secondConnection();
            XAResource resource =
                    other.register("b", "server-b", () -> new RecoveryConnection(recoveryOfB, () -> { })).wrap(lost);
            b.vote = prepares ? XAResource.XA_OK : XAResource.XA_RDONLY;
            lost.vote = b.vote;
            UUID xid = begin(first);
            OutgoingCall call = call();
            serveWithHook(other, call, "early", () -> other.getTransaction().enlistResource(resource));
            call.end(serveWithHook(manager, call, "answered", () -> manager.getTransaction().enlistResource(second)));
            serveWithHook(manager, call, "late", () -> { });
            manager.commit();
            assertEnd("answered", Status.STATUS_COMMITTED);
            assertEnd("early", Status.STATUS_ROLLEDBACK);
            assertEnd("late", Status.STATUS_ROLLEDBACK);
            awaitEnded(xid, Outcome.COMMITTED);
        }
    }

    @Test
    void theCallsOfALostCopyRollBackWithIt() throws Exception {
        begin();
        OutgoingCall call = call();
        String votes = null;
        for (String copy : List.of("lost", "answered")) {
            votes = serveWithHook(manager, call, copy, () -> {
                OutgoingCall inner = call();
                inner.end(serveWithHook(manager, inner, "inner " + copy, () -> { }));
            });
        }
        call.end(votes);
        manager.commit();
        for (String level : List.of("", "inner ")) {
            assertEnd(level + "answered", Status.STATUS_COMMITTED);
            assertEnd(level + "lost", Status.STATUS_ROLLEDBACK);
        }
    }

    @Test
    void theCallerRollsBackIfItCannotCommitAReceipt() throws Exception {
        begin(first);
        OutgoingCall call = call();
        String votes = serveWithHook(manager, call, "service", () -> { });
        CallContext context = CallContext.read(name -> List.of(call.headers().get(name)));
        client.rollback(Votes.parse(votes, context).receipts().get(0), "by hand");
        call.end(votes);
        assertRolledBack("could not record the reply");
        assertCalls("start end rollback", a);
        assertEnd("service", Status.STATUS_ROLLEDBACK);
    }

    @Test
    void theTimeoutOfAMethodEndsWithIt() throws Exception {
        begin();
        IncomingCall.enterMethod(manager, false, 1).run();
        var returned = manager.suspend();
        begin();
        IncomingCall.enterMethod(manager, false, 1);
        Await.until("the later timeout has come", () -> manager.getStatus() != Status.STATUS_ACTIVE);
        assertRolledBack("a method timed out");
        returned.commit();
    }

    @Test
    void foreignAndMalformedVotesAreRefused() throws Exception {
        begin();
        OutgoingCall call = call();
        String votes = serve(call, second);
        call.end(votes);
        call().end(votes);
        assertRolledBack("another call");
        begin();
        call().end(votes);
        assertRolledBack("another call");
        begin();
        call().end("prepared 1 ?");
        assertRolledBack("malformed");
    }

    @Test
    void aServiceWithoutPreparedBranchesDoesNotWaitForEver() throws Exception {
        UUID xid = Xids.next();
        Map<String, String> headers = Map.of("verdict-xid", xid.toString(), "verdict-branch", "1",
                "verdict-caller", manager.cluster.id + " 1000");
        IncomingCall incoming = IncomingCall.join(manager, name -> List.of(headers.get(name)));
        manager.getTransaction().registerSynchronization(recorder(" service", () -> { }));
        assertTrue(incoming.prepare().startsWith("prepared"));
        Await.until("the service has given up", () -> manager.activeTransactions() == 0);
        assertEquals(Outcome.ABORTED, client.get(xid).getOutcome());
    }

    @Test
    void testModeNeitherSendsNorTakesAContext() throws Exception {
        try (var testing = VerdictTransactionManager.builder(Verdict.inTestMode()).build()) {
            begin();
            assertTrue(join(testing, call()).refusal().orElseThrow().contains("test mode"));
            testing.begin();
            assertTrue(OutgoingCall.begin(testing, "shop").isEmpty());
        }
    }

    @Test
    void anotherClusterAndAFrozenXidAreRefusedBeforeAnyWork() throws Exception {
        try (RestoredNode node = new RestoredNode();
                Verdict other = Verdict.builder().ignoreEnvironment().nodes(node.address()).build();
                var restored = VerdictTransactionManager.builder(other).build()) {
            restored.begin();
            OutgoingCall call = OutgoingCall.begin(restored, "shop").orElseThrow();
            restored.suspend();
            assertTrue(join(manager, call).refusal().orElseThrow().contains("another cluster"));
            assertTrue(join(restored, call).refusal().orElseThrow().contains("frozen"));
        }
    }
}
