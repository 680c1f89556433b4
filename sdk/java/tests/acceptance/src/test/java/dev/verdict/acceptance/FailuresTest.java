package dev.verdict.acceptance;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.Verdict;
import dev.verdict.jta.OutcomeUnknownException;
import dev.verdict.testing.TestCluster;
import dev.verdict.v1.State;
import jakarta.transaction.RollbackException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.api.extension.ExtendWith;

/**
 * Failures that users of other transaction managers report. ServersTest in verdict-jta has those that need no second
 * process: SQL after a timeout, REQUIRES_NEW on MySQL, a session that ends after prepare, and an ignored SQL error.
 */
@ExtendWith(Servers.Resolver.class)
@EnabledIfEnvironmentVariable(named = "VERDICT_TEST_FULL", matches = "1", disabledReason = "takes long")
class FailuresTest {
    private final Servers servers;

    FailuresTest(Servers servers) {
        this.servers = servers;
    }

    @Test
    void threeInstancesWithOneLongHostNameAndNoWritableFolderCommit() throws Exception {
        String host = "checkout-" + "x".repeat(54);
        try (Instance one = Instance.startInContainer(servers.settings("shared"), host);
                Instance two = Instance.startInContainer(servers.settings("shared"), host);
                Instance three = Instance.startInContainer(servers.settings("shared"), host)) {
            List<Instance> instances = List.of(one, two, three);
            List<Transfer> transfers = new ArrayList<>();
            for (Instance instance : instances) {
                assertEquals(host + " []", instance.receive("ready"));
            }
            for (Instance instance : instances) {
                transfers.add(Transfer.begin(servers, instance, Stop.AFTER_ALL_PREPARES));
            }
            for (int i = 0; i < 3; i++) {
                instances.get(i).send(transfers.get(i).account(), "continue");
            }
            for (int i = 0; i < 3; i++) {
                instances.get(i).expect(transfers.get(i).account(), "stopped");
            }
            // Equal node names would now let one instance's recovery roll back the branches of another.
            for (int i = 0; i < 3; i++) {
                assertEquals(transfers.get(i).branches(), transfers.get(i).findPrepared());
                instances.get(i).send(transfers.get(i).account(), "continue");
            }
            for (int i = 0; i < 3; i++) {
                instances.get(i).expect(transfers.get(i).account(), "committed");
                transfers.get(i).assertEnds(true);
            }
        }
    }

    private List<Transfer> killAtEachStep(String broker) throws Exception {
        try (Instance instance = Instance.start(servers.settings(broker))) {
            List<Transfer> transfers = Transfer.stopAtEachStep(servers, instance);
            instance.kill();
            return transfers;
        }
    }

    private static void assertEndAsDecided(List<Transfer> transfers) throws Exception {
        for (Transfer each : transfers) {
            each.assertEnds(each.stop().isDecided());
        }
    }

    @Test
    void agentsFreeTheDatabasesOfKilledInstance() throws Exception {
        List<Transfer> transfers = killAtEachStep("");
        long killed = System.nanoTime();
        for (Transfer each : transfers) {
            each.await("its rows are free", each::isUnlocked);
        }
        Duration locked = Duration.ofNanos(System.nanoTime() - killed);
        // Well below timeouts.grace.
        assertTrue(locked.toSeconds() < 45, locked::toString);
        assertEndAsDecided(transfers);
    }

    @Test
    void survivorSettlesTheMessagesOfKilledInstance() throws Exception {
        Application survivor = new Application(servers.settings("survivor"));
        try (survivor) {
            List<Transfer> transfers = killAtEachStep("survivor");
            assertEndAsDecided(transfers);
            for (Transfer each : transfers.stream().filter(transfer -> transfer.stop().isDecided()).toList()) {
                each.await("the history has it", () -> readHistory(each).contains("COMMITTED"));
                // Only there has Artemis committed without a report.
                assertEquals(each.stop() == Stop.BEFORE_REPORT, readHistory(each).contains("presumed done"),
                        () -> each.stop() + "\n" + readHistory(each));
            }
        }
    }

    private String readHistory(Transfer transfer) {
        return servers.cluster.run("tx", "history", "--output", "wide", "--text", transfer.xid().toString());
    }

    @Test
    void laterInstanceSettlesTheMessagesOfKilledInstance() throws Exception {
        List<Transfer> transfers = killAtEachStep("later");
        for (Transfer each : transfers) {
            // The databases do not wait for the broker.
            each.await("its rows are free", each::isUnlocked);
            assertEquals(each.stop().prepared(each.branches()).contains("broker"),
                    each.findPrepared().contains("broker"), each.stop()::name);
        }
        try (Instance later = Instance.start(servers.settings("later"))) {
            later.receive("ready");
            assertEndAsDecided(transfers);
        }
    }

    @Test
    void instanceThatWasPausedLearnsTheOutcome() throws Exception {
        Application survivor = new Application(servers.settings("paused"));
        try (survivor; Instance instance = Instance.start(servers.settings("paused"))) {
            List<Transfer> transfers = Transfer.stopAtEachStep(servers, instance);
            instance.signal("STOP");
            for (Transfer each : transfers) {
                each.await("nothing is prepared", () -> each.findPrepared().isEmpty());
            }
            instance.signal("CONT");
            transfers.forEach(each -> instance.send(each.account(), "continue"));
            for (Transfer each : transfers) {
                // The cluster has never seen a transaction that had prepared nothing.
                boolean commits = each.stop().isDecided() || each.stop() == Stop.BEFORE_PREPARE;
                instance.expect(each.account(), commits ? "committed" : "RollbackException");
                each.assertEnds(commits);
            }
        }
    }

    @Test
    void rollbackThatOvertakesPrepareEndsTheTransaction() throws Exception {
        try (Application application = new Application(servers.settings("overtaken"))) {
            Transfer transfer = Transfer.begin(servers, application);
            Observed.listen(event -> {
                if (event.equals(Stop.BEFORE_PREPARE.event)) {
                    assertEquals(State.ENDED, servers.client.rollback(transfer.xid(), "overtaken").getState());
                }
            });
            try {
                RollbackException error = assertThrows(RollbackException.class, application.manager::commit);
                assertTrue(error.getMessage().contains("overtaken"), error::getMessage);
            } finally {
                Observed.listen(event -> { });
            }
            transfer.assertEnds(false);
        }
    }

    @Test
    void sweepRemovesWhatKilledInstancePreparedAfterTheRollback() throws Exception {
        Application survivor = new Application(servers.settings("overtaken"));
        try (survivor; Instance instance = Instance.start(servers.settings("overtaken"))) {
            instance.receive("ready");
            Transfer transfer = Transfer.begin(servers, instance, Stop.AFTER_ALL_PREPARES);
            assertEquals(State.ENDED, servers.client.rollback(transfer.xid(), "overtaken").getState());
            instance.send(transfer.account(), "continue");
            instance.expect(transfer.account(), "stopped");
            instance.kill();
            transfer.assertEnds(false);
        }
    }

    @Test
    void withoutMajorityTheOutcomeIsUnknownAndOneBranchStillCommits() throws Exception {
        try (TestCluster cluster = servers.startCluster();
                Verdict client = Verdict.builder().ignoreEnvironment().nodes(cluster.nodes()).build();
                Application application = new Application(servers.settings(cluster, "shared"))) {
            Transfer transfer = Transfer.begin(servers, application);
            int leader = cluster.leader();
            List<Integer> followers = List.of(leader % 3 + 1, (leader + 1) % 3 + 1);
            followers.forEach(cluster::kill);
            assertEquals(transfer.xid(),
                    assertThrows(OutcomeUnknownException.class, application.manager::commit).xid());
            assertEquals(transfer.branches(), transfer.findPrepared());
            assertFalse(transfer.isUnlocked());

            cluster.kill(leader);
            int account = servers.nextAccount();
            application.manager.begin();
            Application.add(application.bank, account, 1);
            application.manager.commit();
            assertEquals(101, servers.bank.balance(account));

            // The old leader may have the only copy of the Commit. The application has to repeat it.
            followers.forEach(cluster::restart);
            transfer.assertEnds(true, client);
        }
    }
}
