package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;

import dev.verdict.Verdict;
import dev.verdict.servers.Await;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.State;
import dev.verdict.v1.TransactionStatus;
import java.io.BufferedReader;
import java.nio.file.Path;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicReference;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;

/** An instance is killed after a commit has failed, and another one finds the branch missing. */
@EnabledIfEnvironmentVariable(named = "VERDICT_TEST_FULL", matches = "1", disabledReason = "takes long")
class KilledAfterErrorTest extends ScriptedBase {
    /** Arguments: the nodes, a resource of its own, whose connection fails, and the error. */
    static final class Instance {
        private Instance() {
        }

        public static void main(String[] arguments) throws Exception {
            Scripted own = new Scripted();
            Scripted recovery = own.secondConnection();
            Scripted other = new Scripted();
            AtomicReference<Thread> failed = new AtomicReference<>();
            own.fail("commit", XAException.XAER_RMFAIL);
            (arguments[2].equals("owner") ? own : recovery).script.put("commit", () -> {
                own.prepared.clear();
                failed.set(Thread.currentThread());
                throw new XAException(Scripted.code(arguments[3]));
            });
            Scripted.Step nextCall = () -> {
                if (failed.get() == Thread.currentThread()) {
                    System.out.println("kill me");
                    Thread.sleep(Long.MAX_VALUE);
                }
            };
            recovery.script.put("recover", nextCall);
            other.script.put("commit", nextCall);

            Verdict client = Verdict.builder().ignoreEnvironment().nodes(List.of(arguments[0].split(","))).build();
            VerdictTransactionManager manager = VerdictTransactionManager.builder(client).build();
            XAResource first = manager
                    .register(arguments[1], "server", () -> new RecoveryConnection(recovery, () -> { })).wrap(own);
            XAResource second =
                    manager.register("b", "server-b", () -> new RecoveryConnection(other, () -> { })).wrap(other);
            manager.begin();
            manager.getTransaction().enlistResource(first);
            manager.getTransaction().enlistResource(second);
            System.out.println(manager.synchronizationRegistry().getTransactionKey());
            manager.commit();
            Thread.sleep(Long.MAX_VALUE);
        }
    }

    private static UUID killAfter(String resource, String connection, String error) throws Exception {
        Process process = new ProcessBuilder(Path.of(System.getProperty("java.home"), "bin", "java").toString(),
                "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", System.getProperty("java.class.path"),
                Instance.class.getName(), String.join(",", cluster.nodes()), resource, connection, error)
                .redirectError(ProcessBuilder.Redirect.DISCARD).start();
        try (BufferedReader lines = process.inputReader()) {
            UUID xid = UUID.fromString(lines.readLine());
            assertEquals("kill me", lines.readLine());
            return xid;
        } finally {
            process.destroyForcibly().waitFor();
        }
    }

    @Test
    void missingBranchIsNotPresumedDoneAfterAnErrorThatMayMeanRollback() throws Exception {
        stopManager();
        Map<UUID, Settlement> expected = new LinkedHashMap<>();
        expected.put(killAfter("a", "recovery", "XAER_RMERR"), Settlement.HEURISTIC_HAZARD);
        expected.put(killAfter("c", "owner", "XAER_RMERR"), Settlement.HEURISTIC_HAZARD);
        expected.put(killAfter("d", "owner", "XA_RBROLLBACK"), Settlement.HEURISTIC_HAZARD);
        expected.put(killAfter("e", "owner", "XAER_RMFAIL"), Settlement.DONE);

        client = Verdict.builder().ignoreEnvironment().nodes(cluster.nodes()).build();
        manager = VerdictTransactionManager.builder(client).build();
        for (String resource : List.of("a", "b", "c", "d", "e")) {
            manager.register(resource, resource.equals("b") ? "server-b" : "server",
                    () -> new RecoveryConnection(new Scripted(), () -> { }));
        }
        Map<UUID, Settlement> found = new LinkedHashMap<>();
        for (UUID xid : expected.keySet()) {
            Await.until("the branch is settled", () -> {
                TransactionStatus status = client.get(xid);
                found.put(xid, status.getState() == State.ENDED ? Settlement.DONE : Cluster.settlementOf(status, 1));
                return found.get(xid) != Settlement.SETTLEMENT_UNSPECIFIED;
            });
        }
        assertEquals(expected, found);
    }
}
