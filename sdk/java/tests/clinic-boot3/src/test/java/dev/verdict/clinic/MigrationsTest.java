package dev.verdict.clinic;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.mockito.Mockito.mock;

import dev.verdict.BranchTable;
import dev.verdict.ExternalHandler;
import dev.verdict.ExternalStep;
import dev.verdict.StepHandler;
import dev.verdict.servers.DatabaseServer;
import dev.verdict.testing.TestCluster;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.boot.context.annotation.ImportCandidates;
import org.springframework.context.annotation.Bean;

/** Flyway and Liquibase beside Verdict's tables. Each test has a database, and all share a node. */
@Timeout(120)
class MigrationsTest {
    private static final Map<String, DatabaseServer> DATABASES = new HashMap<>();
    private static TestCluster cluster;

    @TempDir
    private Path folder;

    @EnableAutoConfiguration
    static class Application {
    }

    static class Participants {
        @Bean
        BranchTable seats(DataSource source) throws SQLException {
            return BranchTable.open(source, mock(StepHandler.class));
        }

        @Bean
        ExternalStep mail(DataSource source) throws SQLException {
            return ExternalStep.open(source, mock(ExternalHandler.class));
        }
    }

    record Setup(String tool, String kind) {
        String resource(String state) {
            return tool + "_" + kind + "_" + state;
        }
    }

    static List<Setup> setups() {
        return List.of(new Setup("flyway", "postgres"), new Setup("flyway", "mariadb"),
                new Setup("liquibase", "postgres"), new Setup("liquibase", "mariadb"));
    }

    @BeforeAll
    static void start() throws Exception {
        StringBuilder config = new StringBuilder();
        for (Setup setup : setups()) {
            for (String state : List.of("new", "restricted", "existing")) {
                String name = setup.resource(state);
                DATABASES.put(name, Servers.createDatabase(setup.kind(), name));
                config.append(DATABASES.get(name).nodeConfig(name));
            }
        }
        cluster = TestCluster.start(1, config.toString());
    }

    @AfterAll
    static void stop() {
        if (cluster != null) {
            cluster.close();
        }
    }

    private static String printSchema(Setup setup) throws Exception {
        Process process = new ProcessBuilder(TestCluster.binary(), "schema", setup.kind()).start();
        String sql = new String(process.getInputStream().readAllBytes(), StandardCharsets.UTF_8);
        assertEquals(0, process.waitFor());
        return sql;
    }

    /** After two migrations of the application. */
    private void writeMigrations(String... further) throws IOException {
        List<String> scripts = new ArrayList<>(List.of(
                "CREATE TABLE author (name text);", "INSERT INTO author VALUES (CURRENT_USER);"));
        scripts.addAll(List.of(further));
        StringBuilder changeLog = new StringBuilder("--liquibase formatted sql\n");
        for (int version = 1; version <= scripts.size(); version++) {
            Files.writeString(folder.resolve("V" + version + "__step.sql"), scripts.get(version - 1));
            changeLog.append("--changeset clinic:" + version + "\n" + scripts.get(version - 1) + "\n");
        }
        Files.writeString(folder.resolve("changes.sql"), changeLog);
    }

    private void run(String tool, String resource, String user, String... arguments) {
        String unused = ImportCandidates.load(AutoConfiguration.class, null).getCandidates().stream()
                .filter(name -> !name.matches("(?i).*\\.(Verdict|Jta|(XA)?DataSource|" + tool + ")AutoConfiguration"))
                .collect(Collectors.joining(","));
        Stream<String> settings = Stream.of("--verdict.test-mode=false", "--spring.autoconfigure.exclude=" + unused,
                "--verdict.nodes=" + cluster.nodes().get(0), "--verdict.datasource.resource=" + resource,
                "--spring.datasource.url=" + Servers.urlWithoutUser(DATABASES.get(resource)),
                "--spring.datasource.username=" + user, "--spring.datasource.password=" + user + "-secret",
                "--spring.flyway.locations=filesystem:" + folder, "--spring.liquibase.enabled=true",
                "--spring.liquibase.change-log=file:" + folder.resolve("changes.sql"));
        new SpringApplicationBuilder(Participants.class, Application.class).web(WebApplicationType.NONE)
                .run(Stream.concat(settings, Stream.of(arguments)).toArray(String[]::new)).close();
    }

    private static void assertMigrated(String resource) throws SQLException {
        DatabaseServer database = DATABASES.get(resource);
        assertEquals(List.of("migrator"), database.sql("SELECT LEFT(name, 8) FROM author"));
        assertEquals(List.of("1"), database.sql("SELECT id FROM verdict_stamp"));
        if (!database.isPostgres()) {
            assertEquals(List.of("verdict_branches"), database.sql("SHOW TABLES LIKE 'verdict_branches'"));
        }
    }

    @ParameterizedTest
    @MethodSource("setups")
    void newDatabaseIsMigratedBeforeVerdictAddsTables(Setup setup) throws Exception {
        writeMigrations();
        run(setup.tool(), setup.resource("new"), "migrator");
        assertMigrated(setup.resource("new"));
    }

    @ParameterizedTest
    @MethodSource("setups")
    void migrationCreatesTheTablesForAUserWithoutDdl(Setup setup) throws Exception {
        writeMigrations(printSchema(setup));
        String prefix = "--spring." + setup.tool();
        run(setup.tool(), setup.resource("restricted"), "app",
                prefix + ".user=migrator", prefix + ".password=migrator-secret");
        assertMigrated(setup.resource("restricted"));
    }

    @ParameterizedTest
    @MethodSource("setups")
    void databaseThatHasTheTablesIsAdopted(Setup setup) throws Exception {
        run("none", setup.resource("existing"), "migrator");
        assertEquals(List.of("1"), DATABASES.get(setup.resource("existing")).sql("SELECT id FROM verdict_stamp"));
        writeMigrations(printSchema(setup));
        // The tool inherits the password of the data source.
        run(setup.tool(), setup.resource("existing"), "migrator", "--spring." + setup.tool() + ".user=migrator",
                "--spring.flyway.baseline-on-migrate=true", "--spring.flyway.baseline-version=0");
        assertMigrated(setup.resource("existing"));
    }
}
