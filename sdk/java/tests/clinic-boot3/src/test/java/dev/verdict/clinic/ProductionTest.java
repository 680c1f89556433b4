package dev.verdict.clinic;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.jayway.jsonpath.JsonPath;
import dev.verdict.servers.Await;
import dev.verdict.servers.DatabaseServer;
import dev.verdict.testing.TestCluster;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.DriverManager;
import java.util.List;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

/** The clinic after AOT processing, with a real node, an empty MariaDB, and PostgreSQL as a further data source. */
@Timeout(120)
class ProductionTest {
    private static final HttpClient HTTP = HttpClient.newHttpClient();
    private static DatabaseServer clinic;
    private static DatabaseServer billing;
    private static TestCluster cluster;
    private static Process application;
    private static int port;

    @BeforeAll
    @Timeout(180)
    static void start(@TempDir Path folder) throws Exception {
        clinic = Servers.createDatabase("mariadb", "clinic");
        billing = Servers.createDatabase("postgres", "billing");
        billing.sql("CREATE TABLE invoice (owner text)");
        // A cold JVM on a busy machine can be late with its first hold.
        cluster = TestCluster.start(1,
                "timeouts.hold = '30s'\n" + clinic.nodeConfig("clinic") + billing.nodeConfig("billing"));
        port = TestCluster.freePort();
        Path log = folder.resolve("clinic.log");
        application = Jvm.command(Jvm.classPath().filter(entry -> !entry.endsWith("test-classes")),
                "-Dspring.aot.enabled=true", "clinic.Clinic", "--spring.profiles.active=production",
                "--logging.level.clinic=info", "--server.port=" + port, "--verdict.nodes=" + cluster.nodes().get(0),
                "--spring.datasource.url=" + Servers.urlWithoutUser(clinic), "--spring.datasource.username=root",
                "--spring.flyway.user=migrator", "--spring.flyway.password=migrator-secret",
                "--verdict.datasources.billing.url=" + billing.jdbcUrl()).redirectOutput(log.toFile()).start();
        while (!Files.readString(log).contains("Started Clinic")) {
            assertFalse(application.waitFor(100, TimeUnit.MILLISECONDS), Files.readString(log));
        }
        assertTrue(Files.readString(log).contains("Starting AOT-processed Clinic"));
    }

    @AfterAll
    static void stop() {
        if (application != null) {
            application.destroyForcibly().onExit().join();
        }
        if (cluster != null) {
            cluster.close();
        }
    }

    private static HttpResponse<String> send(String method, String path) throws Exception {
        return HTTP.send(HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port + path))
                .method(method, HttpRequest.BodyPublishers.noBody()).build(), HttpResponse.BodyHandlers.ofString());
    }

    private static double readMeter(String query, String statistic) throws Exception {
        List<Number> values = JsonPath.read(send("GET", "/actuator/metrics/" + query).body(),
                "$.measurements[?(@.statistic == '" + statistic + "')].value");
        return values.get(0).doubleValue();
    }

    private static String readHealth(String field) throws Exception {
        return JsonPath.read(send("GET", "/actuator/health/verdict").body(), "$." + field).toString();
    }

    @Test
    void flywayHasMigratedTheEmptyDatabase() throws Exception {
        assertEquals(List.of("1 migrator", "2 migrator"),
                clinic.sql("SELECT CONCAT(version, ' ', installed_by) FROM flyway_schema_history ORDER BY version"));
    }

    @Test
    void transactionsCoverBothDatabasesAndAreMeasured() throws Exception {
        assertEquals(500, send("POST", "/owners/Cem?pet=a-name-too-long").statusCode());
        assertEquals(200, send("POST", "/owners/Bea?pet=Tom").statusCode());
        FutureTask<HttpResponse<String>> blocked = new FutureTask<>(() -> send("POST", "/owners/Dov?pet=Pip"));
        try (Connection lock = DriverManager.getConnection(billing.jdbcUrl())) {
            lock.createStatement().execute("BEGIN; LOCK invoice");
            new Thread(blocked).start();
            Await.until("the request waits",
                    () -> readMeter("jdbc.connections.active?tag=name:billing", "VALUE") == 1);
            assertEquals(1, readMeter("verdict.jta.active", "VALUE"));
        }
        assertEquals(200, blocked.get().statusCode());
        assertEquals(List.of("Ada", "Bea", "Dov"), clinic.sql("SELECT name FROM owner ORDER BY name"));
        assertEquals(List.of("Bea", "Dov"), billing.sql("SELECT owner FROM invoice ORDER BY owner"));

        assertEquals(0, readMeter("verdict.jta.active", "VALUE"));
        assertEquals(2, readMeter("verdict.jta.transactions?tag=outcome:committed", "COUNT"));
        assertEquals(1, readMeter("verdict.jta.transactions?tag=outcome:rolled_back", "COUNT"));
        assertTrue(readMeter("verdict.jta.transactions", "TOTAL_TIME") > 0);
        assertEquals(1, readMeter("jdbc.connections.idle?tag=name:billing", "VALUE"));
        assertEquals(3, readMeter("jdbc.connections.max?tag=name:billing", "VALUE"));
        assertEquals(10, readMeter("jdbc.connections.max?tag=name:dataSource", "VALUE"));
    }

    @Test
    void healthFollowsTheCluster() throws Exception {
        Await.until("the leader is shown", () -> readHealth("details.leader").equals("1"));
        cluster.kill(1);
        try {
            assertEquals("DOWN", readHealth("status"));
        } finally {
            cluster.restart(1);
        }
        Await.until("the cluster is up", () -> readHealth("status").equals("UP"));
    }
}
