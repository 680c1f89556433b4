package dev.verdict.clinic.boot4;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.clinic.Jvm;
import dev.verdict.clinic.services.ServicesBase;
import dev.verdict.servers.Await;
import jakarta.transaction.RollbackException;
import jakarta.transaction.Transaction;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.regex.Pattern;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** Runs the recipe, and kills each side before and after the decision. */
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
        command.command().addAll(List.of(arguments(resource, "--server.port=0", "--shop.url=" + shop.url())));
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
        for (String part : manual.split("```(java)?")[1].split("\n\n")) {
            assertTrue(source.replaceAll("\\s+", " ").contains(part.replaceAll("\\s+", " ")), part);
        }
        assertTrue(List.of(arguments("shop")).contains("--" + manual.split("```(properties)?")[3].strip()));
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

    /** Three transactions meet the same kill. */
    @Test
    void theServiceIsKilled() throws Exception {
        start("shop");
        List<Integer> accounts = List.of(account, openAccount(), openAccount());
        List<Transaction> open = new ArrayList<>();
        UUID last = null;
        for (int each : accounts) {
            bank.manager.begin();
            bank.methods.add(each, -5);
            bank.http.postForLocation(url + "/credit/" + each, null);
            last = xidAt(bank);
            open.add(bank.manager.suspend());
        }
        assertEquals(3, shopData.countPrepared());
        assertEquals(0, new ProcessBuilder("sh", "-c", "kill -STOP " + process.pid()).start().waitFor());
        UUID decided = last;
        FutureTask<Void> killer = new FutureTask<>(() -> {
            Await.until("it is decided", () -> client.status(decided).isCommitted());
            kill();
            return null;
        });
        new Thread(killer).start();
        open.get(2).commit();
        killer.get();
        open.get(1).commit();
        bank.manager.resume(open.get(0));
        assertThrows(RuntimeException.class, () -> bank.http.postForLocation(url + "/credit/0", null));
        assertThrows(RollbackException.class, bank.manager::commit);
        for (int each : accounts) {
            account = each;
            assertMoved(each == accounts.get(0) ? 0 : 5);
        }
    }
}
