package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.CheckEndpoint;
import dev.verdict.servers.Await;
import dev.verdict.testing.TestCluster;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** The recovery of an xa resource under {@code verdict participant check --xa}. */
class ParticipantCheckTest extends ScriptedBase {
    @ParameterizedTest
    @ValueSource(booleans = {true, false})
    void itPassesOnlyForItsOwnCluster(boolean isOwn, @TempDir Path folder) throws Exception {
        int port = TestCluster.freePort();
        Path started = folder.resolve("started");
        Path log = folder.resolve("log");
        Process check = new ProcessBuilder(TestCluster.binary(), "participant", "check", "http://127.0.0.1:" + port,
                "--xa", "--resource", "c",
                "--cluster", isOwn ? manager.cluster.id : "0".repeat(32),
                "--run", "touch '" + started + "'; exec sleep 100")
                .redirectErrorStream(true).redirectOutput(log.toFile()).start();
        ExecutorService server = Executors.newSingleThreadExecutor();
        try (XaRecovery recovery = new XaRecovery("c", "one", () -> new RecoveryConnection(a, () -> { }),
                manager.cluster, MissingBranch.PRESUME_DONE)) {
            Await.until("the check has started", () -> Files.exists(started) || !check.isAlive());
            server.submit(() -> {
                CheckEndpoint.serve(port, Map.of("c", recovery));
                return null;
            });
            assertEquals(isOwn ? 0 : 1, check.waitFor(), Files.readString(log));
            assertTrue(Files.readString(log).contains(isOwn ? "6 cases, 0 failed" : "FAILED   UnlistedRollback"));
        } finally {
            server.shutdownNow();
            check.destroy();
        }
    }
}
