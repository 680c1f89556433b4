package dev.verdict.spring.app;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.Verdict;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.servers.ArtemisServer;
import dev.verdict.servers.DatabaseServer;
import dev.verdict.spring.VerdictAutoConfiguration;
import dev.verdict.testing.TestCluster;
import dev.verdict.v1.Outcome;
import io.agroal.api.AgroalDataSource;
import jakarta.jms.ConnectionFactory;
import jakarta.persistence.EntityManager;
import jakarta.transaction.TransactionManager;
import jakarta.transaction.TransactionSynchronizationRegistry;
import jakarta.transaction.UserTransaction;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.boot.Banner;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.dao.ConcurrencyFailureException;
import org.springframework.dao.PessimisticLockingFailureException;
import org.springframework.dao.support.DataAccessUtils;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jms.core.JmsTemplate;
import org.springframework.orm.jpa.vendor.HibernateJpaDialect;
import org.springframework.retry.support.RetryTemplate;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.UnexpectedRollbackException;
import org.springframework.transaction.jta.JtaTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

/** A whole application, with TLS to its cluster. It runs on Spring Boot 3 and 4. */
@Timeout(120)
class StarterTest {
    @SpringBootApplication
    static class Application {
    }

    private static DatabaseServer bank;
    private static DatabaseServer shop;
    private static ArtemisServer artemis;
    private static TestCluster cluster;
    private static String token;
    private static ConfigurableApplicationContext context;
    private static Transfers transfers;

    @BeforeAll
    static void start() throws Exception {
        bank = DatabaseServer.postgres();
        shop = DatabaseServer.mariaDb();
        artemis = ArtemisServer.launch();
        cluster = TestCluster.startWithTls(1,
                "resources.orders = \"xa:app\"\n" + bank.nodeConfig("bank") + shop.nodeConfig("shop"));
        Matcher created = Pattern.compile("vdt_\\S+")
                .matcher(cluster.run("token", "create", "app", "--role", "client"));
        assertTrue(created.find());
        token = created.group();
        context = run(Application.class);
        transfers = context.getBean(Transfers.class);
    }

    private static ConfigurableApplicationContext run(Class<?> application, String... arguments) {
        return new SpringApplicationBuilder(application).web(WebApplicationType.NONE).bannerMode(Banner.Mode.OFF)
                .properties(
                        "logging.level.root=warn",
                        "spring.datasource.url=" + bank.jdbcUrl(),
                        "spring.datasource.username=postgres",
                        "spring.artemis.mode=native",
                        "spring.artemis.broker-url=" + artemis.url(),
                        "spring.transaction.default-timeout=45",
                        "verdict.nodes=" + String.join(",", cluster.nodes()),
                        "verdict.tls.ca=" + cluster.folder().resolve("ca.pem"),
                        "verdict.tls.server-name=" + TestCluster.SERVER_NAME,
                        "verdict.token=" + token,
                        "verdict.datasource.resource=bank",
                        "verdict.datasources.shop.url=" + shop.jdbcUrl().replace("user=root&", ""),
                        "verdict.datasources.shop.username=root",
                        "verdict.datasources.shop.pool.max-size=3",
                        "verdict.jms.resource=orders")
                .run(arguments);
    }

    @AfterAll
    static void stop() throws Exception {
        for (AutoCloseable each : Arrays.asList(context, cluster, artemis, shop, bank)) {
            if (each != null) {
                each.close();
            }
        }
    }

    private static void assertTransferred(int account, long amount) throws Exception {
        assertEquals(List.of(100 - amount, 100 + amount), List.of(bank.balance(account), shop.balance(account)));
        assertEquals(amount == 0 ? List.of() : List.of("paid " + amount), artemis.drain("q" + account));
        assertEquals(0, bank.countPrepared() + shop.countPrepared() + artemis.countPrepared());
    }

    @Test
    void commitsTwoDatabasesAndMessage() throws Exception {
        AtomicReference<Object> xid = new AtomicReference<>();
        transfers.transfer(1, 5,
                () -> xid.set(context.getBean(TransactionSynchronizationRegistry.class).getTransactionKey()));
        assertTransferred(1, 5);
        assertEquals(Outcome.COMMITTED, context.getBean(Verdict.class).get((UUID) xid.get()).getOutcome());
    }

    /** The victim has the shop's row, and waits for the bank's. */
    @ParameterizedTest
    @CsvSource({"61, jdbc, verdict", "62, flush, spring", "63, commit, spring", "64, commit, verdict"})
    void victimGetsAConcurrencyFailureAndIsRepeated(int account, String place, String retry) throws Exception {
        String touch = "UPDATE account SET balance = balance WHERE id = " + account;
        JdbcTemplate first = new JdbcTemplate(context.getBean(DataSource.class));
        CompletableFuture<Void> hasBank = new CompletableFuture<>();
        CompletableFuture<Void> hasShop = new CompletableFuture<>();
        CompletableFuture<Void> rival = CompletableFuture.runAsync(() ->
                new TransactionTemplate(context.getBean(JtaTransactionManager.class)).executeWithoutResult(status -> {
                    first.update(touch);
                    hasBank.complete(null);
                    hasShop.join();
                    new JdbcTemplate(context.getBean("shopDataSource", DataSource.class)).update(touch);
                }));
        hasBank.get();
        Thread.sleep(5);
        List<RuntimeException> errors = new ArrayList<>();
        Supplier<Void> work = () -> {
            try {
                transfers.transfer(account, 5, () -> {
                    hasShop.complete(null);
                    if (place.equals("jdbc")) {
                        first.update(touch);
                    } else if (place.equals("flush")) {
                        context.getBean(EntityManager.class).flush();
                    }
                });
                return null;
            } catch (RuntimeException error) {
                rival.join();
                // As in a repository.
                errors.add(DataAccessUtils.translateIfNecessary(error, new HibernateJpaDialect()));
                throw errors.get(errors.size() - 1);
            }
        };
        if (retry.equals("spring")) {
            RetryTemplate.builder().retryOn(ConcurrencyFailureException.class).build().execute(state -> work.get());
        } else {
            context.getBean(VerdictTransactionManager.class).retrying(work::get);
        }
        assertEquals(1, errors.size());
        String text = assertInstanceOf(PessimisticLockingFailureException.class, errors.get(0)).getMessage();
        assertTrue(text.contains("deadlock: it waited in bank"), text);
        assertTransferred(account, 5);
    }

    @Test
    void idGeneratorDoesNotPreventARetry() throws Exception {
        bank.sql("CREATE TABLE receipt (id bigint PRIMARY KEY); CREATE TABLE ids (name text PRIMARY KEY, last bigint)");
        AtomicInteger attempts = new AtomicInteger();
        context.getBean(VerdictTransactionManager.class).retryingWithoutResult(() -> transfers.transfer(66, 5, () -> {
            context.getBean(EntityManager.class).persist(new Receipt());
            if (attempts.incrementAndGet() == 1) {
                new JdbcTemplate(context.getBean(DataSource.class))
                        .execute("DO $$ BEGIN RAISE serialization_failure; END $$");
            }
        }));
        assertEquals(List.of("1"), bank.sql("SELECT count(*) FROM receipt"));
        assertTransferred(66, 5);
    }

    /** Each of two keys comes three times at once. */
    @Test
    void paymentOfTheReadmeHappensOncePerKey() throws Exception {
        Path module = Path.of(System.getProperty("verdict.binary")).resolve("../../../sdk/java").normalize();
        String source = Files.readString(
                module.resolve("verdict-spring-boot-starter/src/test/java/dev/verdict/spring/app/Payments.java"));
        String method = source.substring(source.indexOf("    @Transactional"), source.lastIndexOf("\n}"));
        assertTrue(Files.readString(module.resolve("README.md")).contains(method.stripIndent()));

        bank.sql("CREATE TABLE payment (key text PRIMARY KEY)");
        VerdictTransactionManager manager = context.getBean(VerdictTransactionManager.class);
        Payments payments = context.getBean(Payments.class);
        Stream.of("a", "b", "a", "b", "a", "b").map(key -> CompletableFuture.runAsync(
                () -> manager.retryingWithoutResult(() -> payments.pay(key, 67, 5)), work -> new Thread(work).start()))
                .toList().forEach(CompletableFuture::join);
        assertEquals(List.of(90L, 110L), List.of(bank.balance(67), shop.balance(67)));
    }

    @Test
    void propertyTurnsNamesOff() {
        try (ConfigurableApplicationContext unnamed = run(Application.class, "--verdict.name-branches=false")) {
            unnamed.getBean(Transfers.class).transfer(65, 5, () -> assertEquals("PostgreSQL JDBC Driver",
                    new JdbcTemplate(unnamed.getBean(DataSource.class))
                            .queryForObject("SHOW application_name", String.class)));
        }
    }

    @Test
    void failedFlushRollsEverythingBack() throws Exception {
        RuntimeException error = assertThrows(RuntimeException.class, () -> transfers.transfer(2, 500, () -> { }));
        assertEquals("23514",
                assertInstanceOf(SQLException.class, NestedExceptionUtils.getRootCause(error)).getSQLState());
        assertTransferred(2, 0);
    }

    @ParameterizedTest
    @CsvSource({"23505, false", "23505, true", "40001, false", "40001, true"})
    void errorAtCommitIsTheRootCause(String state, boolean hasTwoBranches) throws Exception {
        bank.sql("DROP TABLE IF EXISTS seat; CREATE TABLE seat (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)");
        JdbcTemplate jdbc = new JdbcTemplate(context.getBean("dataSource", DataSource.class));
        TransactionTemplate template = new TransactionTemplate(context.getBean(JtaTransactionManager.class));
        template.setIsolationLevel(TransactionDefinition.ISOLATION_SERIALIZABLE);
        Exception error = assertThrows(UnexpectedRollbackException.class, () -> template.executeWithoutResult(own -> {
            if (hasTwoBranches) {
                context.getBean(JmsTemplate.class).convertAndSend("seats", "taken");
            }
            if (state.equals("23505")) {
                jdbc.execute("INSERT INTO seat VALUES (1), (1)");
                return;
            }
            jdbc.execute("INSERT INTO seat SELECT count(*) FROM seat");
            try (Connection rival = DriverManager.getConnection(bank.jdbcUrl())) {
                rival.setTransactionIsolation(Connection.TRANSACTION_SERIALIZABLE);
                rival.createStatement().execute("INSERT INTO seat SELECT count(*) + 7 FROM seat");
            } catch (SQLException failure) {
                throw new IllegalStateException(failure);
            }
        }));
        assertEquals(state,
                assertInstanceOf(SQLException.class, NestedExceptionUtils.getRootCause(error)).getSQLState());
    }

    @Test
    void transactedJmsTemplateJoinsTransactionThatSpringDidNotBegin() throws Exception {
        JmsTemplate jms = new JmsTemplate(context.getBean(ConnectionFactory.class));
        jms.setSessionTransacted(true);
        UserTransaction transaction = context.getBean(UserTransaction.class);
        transaction.begin();
        jms.convertAndSend("transacted", "undone");
        transaction.rollback();
        transaction.begin();
        jms.convertAndSend("transacted", "kept");
        transaction.commit();
        assertEquals(List.of("kept"), artemis.drain("transacted"));
    }

    @Test
    void requiresNewOutlivesTheOuterRollback() throws Exception {
        assertThrows(ArithmeticException.class, () -> transfers.transfer(3, 5, () -> {
            transfers.transferSeparately(4, 7);
            throw new ArithmeticException();
        }));
        assertTransferred(3, 0);
        assertTransferred(4, 7);
    }

    @Test
    void beansHaveTheirSettings() throws Exception {
        assertEquals(45, context.getBean(JtaTransactionManager.class).getDefaultTimeout());
        assertSame(context.getBean(TransactionManager.class), context.getBean(UserTransaction.class));
        assertEquals(3, context.getBean("shopDataSource", DataSource.class).unwrap(AgroalDataSource.class)
                .getConfiguration().connectionPoolConfiguration().maxSize());
        String metadata = "META-INF/spring-configuration-metadata.json";
        boolean isDescribed = false;
        for (java.net.URL each : Collections.list(getClass().getClassLoader().getResources(metadata))) {
            try (InputStream file = each.openStream()) {
                isDescribed |= new String(file.readAllBytes(), StandardCharsets.UTF_8)
                        .contains("verdict.datasource.pool.max-size");
            }
        }
        assertTrue(isDescribed);
    }

    @ParameterizedTest
    @CsvSource({
        "--verdict.datasource.resource=bnak, UNKNOWN_RESOURCE", "--verdict.datasource.resuorce=bank, resuorce",
        "--verdict.token-file=token, only one of",
        "--spring.datasource.hikari.maximum-pool-size=3, verdict.datasource.pool"})
    void wrongPropertyStopsTheStart(String argument, String expected) {
        Exception error = assertThrows(Exception.class,
                () -> run(Application.class, argument, "--logging.level.org.springframework=off"));
        String text = NestedExceptionUtils.getMostSpecificCause(error).getMessage();
        assertTrue(text.contains(expected), text);
    }

    @Test
    void staysOutIfJtaIsDisabled() {
        try (ConfigurableApplicationContext plain = run(VerdictAutoConfiguration.class, "--spring.jta.enabled=false")) {
            assertEquals(0, plain.getBeanNamesForType(TransactionManager.class).length);
        }
    }
}
