package dev.verdict.clinic.boot4;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.clinic.Jvm;
import dev.verdict.clinic.services.ServicesBase;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.regex.Pattern;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** Runs the recipe, and kills the caller before and after the decision. */
class RecipeTest extends ServicesBase {
    private static final Pattern UNUSED = Pattern.compile(
            "(hibernate|jpa|spring-data|boot-data|flyway|liquibase|actuator|metrics|health|jackson|aspect)[^/]*jar$");

    @TempDir
    Path folder;
    private Process process;
    private String url;

    private void start(String resource) throws Exception {
        ProcessBuilder command =
                Jvm.command(Jvm.classPath().filter(UNUSED.asPredicate().negate()), Recipe.class.getName());
        command.command().addAll(List.of(arguments(resource, "--server.port=0", "--shop.url=" + shop.url(),
                "--verdict.services=127.0.0.1")));
        process = command.redirectOutput(folder.resolve("log").toFile()).start();
        awaitLine("ready");
        url = Files.readAllLines(folder.resolve("log")).stream().filter(line -> line.startsWith("http://127.0.0.1:"))
                .findFirst().orElseThrow();
    }

    private void awaitLine(String line) throws Exception {
        while (!Files.readAllLines(folder.resolve("log")).contains(line)) {
            assertFalse(process.waitFor(20, TimeUnit.MILLISECONDS), Files.readString(folder.resolve("log")));
        }
    }

    @AfterEach
    void kill() {
        if (process != null) {
            process.destroyForcibly().onExit().join();
        }
    }

    @Test
    void theManualShowsThisRecipe() throws IOException {
        String source = Files.readString(Path.of("../clinic-boot3/src/test/java/dev/verdict/clinic/boot4/Recipe.java"));
        String manual = Files.readString(Path.of("../../services.md"));
        String[] blocks = manual.split("```(java|properties)?");
        assertTrue(blocks[1].strip().startsWith("verdict.services="));
        for (String part : blocks[3].split("\n\n")) {
            assertTrue(source.replaceAll("\\s+", " ").contains(part.replaceAll("\\s+", " ")), part);
        }
        assertTrue(List.of(arguments("shop")).contains("--" + blocks[5].strip()));
    }

    @ParameterizedTest
    @CsvSource({"end, 5", "commit, 10"})
    void theCallerIsKilled(String step, int moved) throws Exception {
        start("bank");
        bank.http.postForLocation(url + "/pay?account=" + account, null);
        assertMoved(5);
        CompletableFuture.runAsync(() -> bank.http.postForLocation(url + "/hang?account={a}&step={s}", null,
                account, step));
        awaitLine("hanging");
        if (step.equals("end")) {
            // Without its holds, the cluster would abort the transaction in this time.
            Thread.sleep(3000);
            assertEquals(1, shopData.countPrepared());
        }
        kill();
        assertMoved(moved);
    }
}
