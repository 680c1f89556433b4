package dev.verdict.acceptance;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.v1.Reason;
import java.util.List;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.api.extension.ExtendWith;

/** The cluster tells a slow application from a frozen one. FailuresTest has killed ones. */
@ExtendWith(Servers.Resolver.class)
@EnabledIfEnvironmentVariable(named = "VERDICT_TEST_FULL", matches = "1", disabledReason = "takes long")
class HoldsTest {
    private final Servers servers;

    HoldsTest(Servers servers) {
        this.servers = servers;
    }

    private Transfer stopAt(Instance instance, Stop stop) throws InterruptedException {
        Transfer transfer = Transfer.begin(servers, instance, stop);
        instance.send(transfer.account(), "continue");
        instance.expect(transfer.account(), "stopped");
        return transfer;
    }

    private void awaitAbandoned(Transfer transfer) throws Exception {
        transfer.await("nothing is prepared", () -> transfer.findPrepared().isEmpty());
        Reason reason = servers.client.status(transfer.xid()).reason();
        assertEquals("PRESUMED", reason.getCode());
        assertTrue(reason.getRetryable() && reason.getText().contains("timeouts.hold"), reason::toString);
    }

    @Test
    void branchThatTheSweepCommitsFirstIsNoHazard() throws Exception {
        try (Application application = new Application(servers.settings(""))) {
            Transfer transfer = Transfer.begin(servers, application);
            Observed.listen(event -> {
                if (event.equals(Stop.AFTER_DECISION.event)) {
                    assertDoesNotThrow(() -> transfer.await(
                            "bank has committed", () -> servers.bank.isUnlocked(transfer.account())));
                }
            });
            try {
                application.manager.commit();
            } finally {
                Observed.listen(event -> { });
            }
            transfer.assertEnds(true);
        }
    }

    @Test
    void frozenApplicationGetsAnOrdinaryAbort() throws Exception {
        Application survivor = new Application(servers.settings("frozen"));
        try (survivor; Instance instance = Instance.start(servers.settings("frozen"))) {
            List<Transfer> transfers =
                    List.of(stopAt(instance, Stop.AFTER_ONE_PREPARE), stopAt(instance, Stop.AFTER_ALL_PREPARES));
            int before = instance.output().length();
            instance.signal("STOP");
            for (Transfer each : transfers) {
                awaitAbandoned(each);
            }
            instance.signal("CONT");
            for (Transfer each : transfers) {
                instance.send(each.account(), "continue");
                instance.expect(each.account(), "RollbackException");
                each.assertEnds(false);
            }
            String log = instance.output().substring(before);
            assertTrue(log.contains("(PRESUMED)"), log);
            // The leader does end the stream of an instance that stays frozen.
            assertFalse(log.lines().anyMatch(line -> line.matches("(WARNING|SEVERE): (?!could not serve).*")), log);

            Transfer repeat = Transfer.begin(servers, instance, Stop.NEVER);
            instance.send(repeat.account(), "continue");
            instance.expect(repeat.account(), "committed");
            repeat.assertEnds(true);
        }
    }

    @Test
    void slowLastPrepareCommitsWhileTheCommonPoolIsBlocked() throws Exception {
        long seconds = "1".equals(System.getenv("VERDICT_TEST_FULL")) ? 30 : 4;
        try (Application application = new Application(servers.settings("slow"))) {
            Transfer transfer = Transfer.begin(servers, application);
            Observed.listen(event -> {
                if (event.equals("before prepare shop")) {
                    long by = System.nanoTime() + TimeUnit.SECONDS.toNanos(seconds);
                    Runnable block = () -> {
                        while (System.nanoTime() - by < 0) {
                            LockSupport.parkNanos(by - System.nanoTime());
                        }
                    };
                    for (int count = 0; count < ForkJoinPool.getCommonPoolParallelism(); count++) {
                        ForkJoinPool.commonPool().execute(block);
                    }
                    block.run();
                }
            });
            try {
                application.manager.commit();
            } finally {
                Observed.listen(event -> { });
            }
            transfer.assertEnds(true);
        }
    }

    @Test
    void slowApplicationCommitsUnderOpenTelemetry() throws Exception {
        try (Instance instance = Instance.startTraced(servers.settings("slow"))) {
            Transfer transfer = stopAt(instance, Stop.AFTER_ALL_PREPARES);
            TimeUnit.SECONDS.sleep(4);
            instance.send(transfer.account(), "continue");
            instance.expect(transfer.account(), "committed");
            transfer.assertEnds(true);
            for (String library : List.of("jdbc", "grpc")) {
                assertTrue(instance.output().contains("tracer: io.opentelemetry." + library), instance::output);
            }
        }
    }
}
