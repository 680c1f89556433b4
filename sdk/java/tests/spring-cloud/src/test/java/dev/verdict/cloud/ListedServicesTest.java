package dev.verdict.cloud;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.servers.Await;
import dev.verdict.servers.DatabaseServer;
import dev.verdict.testing.TestCluster;
import io.github.resilience4j.circuitbreaker.CircuitBreaker;
import io.github.resilience4j.circuitbreaker.CircuitBreakerRegistry;
import java.sql.SQLException;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.function.Supplier;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.restclient.RestTemplateBuilder;
import org.springframework.cloud.client.circuitbreaker.CircuitBreakerFactory;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.UnexpectedRollbackException;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestTemplate;

/** The property verdict.services with Spring Cloud. Circuit breakers send their requests in other threads. */
@Timeout(120)
@SuppressWarnings("removal") // RestTemplate.
class ListedServicesTest {
    private static DatabaseServer database;
    private static TestCluster cluster;
    private static ConfigurableApplicationContext shop;
    private static Shop.Stock stock;
    private static String listedHost;

    private final String tag = UUID.randomUUID().toString();

    @BeforeAll
    static void start() throws Exception {
        database = DatabaseServer.postgres();
        database.sql("CREATE TABLE line (tag text)");
        cluster = TestCluster.start(1, database.nodeConfig("shop"));
        int port = TestCluster.freePort();
        listedHost = "http://localhost:" + port;
        String instances = "--spring.cloud.discovery.client.simple.instances.";
        shop = SpringApplication.run(Shop.class, "--server.address=127.0.0.1", "--server.port=" + port,
                "--spring.main.banner-mode=off", "--logging.level.root=warn",
                "--spring.datasource.url=" + database.jdbcUrl(), "--verdict.datasource.resource=shop",
                "--verdict.nodes=" + cluster.nodes().get(0), "--verdict.join-http-calls=true",
                "--verdict.services=stock,dead,localhost:" + port,
                "--spring.http.serviceclient.declared.base-url=" + listedHost,
                "--spring.cloud.openfeign.circuitbreaker.enabled=true",
                "--resilience4j.timelimiter.configs.default.timeout-duration=60s",
                "--resilience4j.timelimiter.configs.TwicewriteLaterString.timeout-duration=100ms",
                "--resilience4j.timelimiter.configs.impatient.timeout-duration=1s",
                instances + "stock[0].uri=http://127.0.0.1:" + port,
                instances + "dead[0].uri=http://127.0.0.1:" + port,
                instances + "dead[1].uri=http://127.0.0.1:" + TestCluster.freePort());
        stock = shop.getBean(Shop.Stock.class);
    }

    @AfterAll
    static void stop() throws Exception {
        shop.close();
        cluster.close();
        database.close();
    }

    @AfterEach
    void closeCircuits() {
        shop.getBean(CircuitBreakerRegistry.class).getAllCircuitBreakers().forEach(CircuitBreaker::reset);
    }

    private static int countLines(String tag) throws SQLException {
        return database.sql("SELECT tag FROM line WHERE tag = '" + tag + "'").size();
    }

    /** Writes a line of its own. */
    private static void order(String tag, Runnable calls) {
        shop.getBean(TransactionTemplate.class).executeWithoutResult(status -> {
            shop.getBean(JdbcTemplate.class).update("INSERT INTO line VALUES (?)", tag);
            calls.run();
        });
    }

    private static void orderAndFail(String tag, Runnable calls) {
        assertThrows(ArithmeticException.class, () -> order(tag, () -> {
            calls.run();
            throw new ArithmeticException();
        }));
    }

    private void assertAborts(String reason, Runnable calls) throws SQLException {
        String text = assertThrows(UnexpectedRollbackException.class, () -> order(tag, calls)).getCause().getMessage();
        assertTrue(text.contains(reason), text);
        assertEquals(0, countLines(tag));
    }

    private static Consumer<String> post(RestClient client) {
        return tag -> client.post().uri(listedHost + "/lines/{tag}/200", tag).retrieve().toBodilessEntity();
    }

    private static Consumer<String> post(RestTemplate template, String service) {
        return tag -> template.postForLocation(service + "/lines/{tag}/200", null, tag);
    }

    @Test
    void eachKindOfClientJoins() throws SQLException {
        Map<String, Consumer<String>> clients = Map.of(
                "feign", name -> stock.write(name, 200),
                "feign-with-capability", name -> shop.getBean(Shop.Twice.class).write(name, 200),
                "declared", shop.getBean(Shop.Declared.class)::write,
                "client", post(shop.getBean("plainClient", RestClient.class)),
                "client-with-interceptor", post(shop.getBean("clientWithInterceptor", RestClient.class)),
                "built-client", post(shop.getBean(RestClient.Builder.class).build()),
                "balanced-template", post(shop.getBean(RestTemplate.class), "http://stock"),
                "built-template", post(shop.getBean(RestTemplateBuilder.class).build(), listedHost));
        for (var client : clients.entrySet()) {
            String name = client.getKey();
            orderAndFail(name, () -> client.getValue().accept(name));
            assertEquals(0, countLines(name), name);
            order(name, () -> client.getValue().accept(name));
            assertEquals(2, countLines(name), name);
        }
    }

    @Test
    void otherServicesAndCallsWithoutATransactionCommitByThemselves() throws SQLException {
        orderAndFail(tag, () -> {
            shop.getBean(Shop.Mail.class).write(tag, 200);
            post(shop.getBean(RestTemplateBuilder.class).build(), listedHost.replace("localhost", "127.0.0.1"))
                    .accept(tag);
        });
        stock.write(tag, 200);
        assertEquals(3, countLines(tag));
    }

    @Test
    void anOpenCircuitAborts() throws SQLException {
        Shop.Twice withoutFallback = shop.getBean(Shop.Twice.class);
        orderAndFail(tag, () -> {
            stock.writeTwice(tag);
            withoutFallback.write(tag, 200);
        });
        shop.getBean(CircuitBreakerRegistry.class).getAllCircuitBreakers()
                .forEach(CircuitBreaker::transitionToForcedOpenState);
        assertAborts("a fallback has replaced write", () -> stock.write(tag, 200));
        assertAborts("a fallback has replaced writeTwice", () -> stock.writeTwice(tag));
        assertAborts("write was given up",
                () -> assertThrows(RuntimeException.class, () -> withoutFallback.write(tag, 200)));
    }

    @Test
    void aCallThatSucceedsAfterItsTimeLimitAborts() throws SQLException {
        assertAborts("writeLater was given up", () -> {
            assertThrows(RuntimeException.class, () -> shop.getBean(Shop.Twice.class).writeLater(tag));
            Shop.Endpoints.LATER.countDown();
            assertDoesNotThrow(() -> Await.until("the service has prepared", () -> database.countPrepared() == 1));
        });
    }

    @Test
    void aCallThatAnotherCircuitBreakerGivesUpAborts() throws SQLException {
        var breaker = shop.getBean(CircuitBreakerFactory.class).create("impatient");
        CompletableFuture<Void> fallback = new CompletableFuture<>();
        CompletableFuture<Void> ended = new CompletableFuture<>();
        Supplier<Boolean> work = () -> {
            fallback.join();
            try {
                post(shop.getBean("plainClient", RestClient.class)).accept(tag);
                return true;
            } finally {
                ended.complete(null);
            }
        };
        assertAborts("has stopped waiting", () -> {
            breaker.run(work, error -> false);
            fallback.complete(null);
            ended.join();
        });
    }

    /** The two calls are equal, and the second is no retry. */
    @Test
    void theFallbackForADeadInstanceAborts() throws SQLException {
        Shop.Dead dead = shop.getBean(Shop.Dead.class);
        for (int round = 0; round < 2; round++) {
            assertAborts("a fallback has replaced write", () -> {
                dead.write(tag, 200);
                dead.write(tag, 200);
            });
            // The next round begins with the other instance.
            dead.write("turn", 200);
        }
    }

    @Test
    void theStatusDecidesAfterAFallback() throws SQLException {
        assertAborts("the status 429", () -> stock.write(tag, 429));
        order(tag, () -> stock.write(tag, 404));
        assertEquals(2, countLines(tag));
    }

    @Test
    void cachedAndDefaultMethodsCommit() throws SQLException {
        order(tag, () -> {
            assertEquals("55", stock.price() + stock.price());
            stock.writeTwice(tag);
            assertEquals(stock, stock);
        });
        assertEquals(3, countLines(tag));
    }

    @Test
    void aUrlInTheListStopsTheStart() {
        Exception error = assertThrows(RuntimeException.class, () -> SpringApplication.run(Shop.class,
                "--spring.main.web-application-type=none", "--spring.main.banner-mode=off",
                "--server.port=1", "--verdict.test-mode=true", "--verdict.services=http://stock"));
        String text = NestedExceptionUtils.getMostSpecificCause(error).getMessage();
        assertTrue(text.contains("without a scheme"), text);
    }
}
