package dev.verdict;

import static dev.verdict.Support.awaitEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.testing.TestCluster;
import dev.verdict.v1.Outcome;
import java.lang.ref.WeakReference;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;

/** A key stays in use only while its transaction has a living owner. */
class KeyHoldsTest {
    private static final long FREE_WITHIN_MS = 3000;
    private static TestCluster cluster;
    private static Verdict verdict;

    @BeforeAll
    static void start() {
        cluster = TestCluster.start(1, "");
        verdict = Support.client(cluster).build();
        verdict.beginOnce("warm-up").commit();
    }

    @AfterAll
    static void stop() {
        verdict.close();
        cluster.close();
    }

    /** Repeats the request for three seconds. */
    private static boolean takes(String key) throws InterruptedException {
        long byMs = Calls.nowMillis() + FREE_WITHIN_MS;
        while (Calls.nowMillis() < byMs) {
            try (Transaction repeat = verdict.beginOnce(key)) {
                return repeat.commit().isCommitted();
            } catch (KeyInUseException inUse) {
                Thread.sleep(50);
            }
        }
        return false;
    }

    /** Begins with a key, and waits to be killed. */
    static final class Holder {
        public static void main(String[] arguments) throws Exception {
            Verdict client = Verdict.builder().ignoreEnvironment().nodes(arguments[0]).build();
            try (Transaction order = client.beginOnce("killed")) {
                System.out.println("begun");
                System.in.read();
                order.commit();
            }
        }
    }

    @Test
    void keyOfAKilledProcessIsTaken() throws Exception {
        Process holder = new ProcessBuilder(System.getProperty("java.home") + "/bin/java", "-XX:TieredStopAtLevel=1",
                "-cp", System.getProperty("java.class.path"), Holder.class.getName(), cluster.nodes().get(0))
                .redirectError(ProcessBuilder.Redirect.INHERIT).start();
        try {
            assertTrue(holder.inputReader().lines().anyMatch("begun"::equals));
            assertThrows(KeyInUseException.class, () -> verdict.beginOnce("killed"));
        } finally {
            holder.destroyForcibly().waitFor();
        }
        assertTrue(takes("killed"));
    }

    @Test
    void keyOfADroppedTransactionIsTaken() throws Exception {
        WeakReference<Transaction> dropped = new WeakReference<>(verdict.beginOnce("dropped"));
        awaitEquals(true, () -> {
            System.gc();
            return dropped.refersTo(null);
        });
        assertTrue(takes("dropped"));
    }

    @Test
    void slowTransactionKeepsItsKey() throws Exception {
        try (Transaction slow = verdict.beginOnce("slow")) {
            assertFalse(takes("slow"));
            assertTrue(slow.commit().isCommitted());
        }
    }

    @Test
    void interruptedBeginIsRolledBack() throws Exception {
        Thread.currentThread().interrupt();
        UnknownOutcomeException error =
                assertThrows(UnknownOutcomeException.class, () -> verdict.beginOnce("interrupted"));
        assertTrue(Thread.interrupted());
        awaitEquals(Outcome.ABORTED, () -> verdict.get(error.xid().orElseThrow()).getOutcome());
        assertTrue(takes("interrupted"));
    }
}
