package dev.verdict.spring.testmode;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.RefusedException;
import dev.verdict.Verdict;
import dev.verdict.spring.VerdictGrpc;
import dev.verdict.testing.TestCluster;
import java.io.ByteArrayOutputStream;
import java.io.PrintStream;
import java.util.List;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.Banner;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jms.core.JmsTemplate;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

/** An application with two H2 databases and an embedded broker, and no server. */
@Timeout(120)
class TestModeTest {
    private static final ByteArrayOutputStream LOG = new ByteArrayOutputStream();
    private static ConfigurableApplicationContext context;
    private static List<JdbcTemplate> databases;
    private static JmsTemplate jms;

    @EnableAutoConfiguration
    static class Application {
    }

    private static ConfigurableApplicationContext run(String... arguments) {
        return new SpringApplicationBuilder(Application.class).web(WebApplicationType.NONE).bannerMode(Banner.Mode.OFF)
                .properties("logging.level.root=warn", "verdict.nodes=127.0.0.1:" + TestCluster.freePort(),
                        "verdict.datasources.shop.url=jdbc:h2:mem:shop").run(arguments);
    }

    @BeforeAll
    static void start() {
        PrintStream console = System.out;
        System.setOut(new PrintStream(LOG));
        try {
            context = run("--verdict.test-mode=true", "--verdict.token-file=/only/in/production",
                    "--spring.datasource.driver-class-name=org.postgresql.Driver",
                    "--spring.datasource.hikari.auto-commit=false", "--spring.datasource.tomcat.max-active=3");
        } finally {
            System.setOut(console);
        }
        databases = List.of(context.getBean(JdbcTemplate.class),
                new JdbcTemplate(context.getBean("shopDataSource", DataSource.class)));
        databases.forEach(database -> database.execute("CREATE TABLE note (topic varchar(20))"));
        jms = context.getBean(JmsTemplate.class);
        jms.setReceiveTimeout(60_000);
    }

    @AfterAll
    static void stop() {
        if (context != null) {
            context.close();
        }
    }

    @Test
    void aMissingDefaultDatabaseGetsItsRemedy() {
        PrintStream console = System.out;
        ByteArrayOutputStream log = new ByteArrayOutputStream();
        System.setOut(new PrintStream(log));
        try {
            assertThrows(RuntimeException.class,
                    () -> run("--verdict.test-mode=true", "--spring.datasource.embedded-database-connection=none"));
        } finally {
            System.setOut(console);
        }
        assertTrue(log.toString().contains("Move the main database to spring.datasource.url"), log::toString);
    }

    @ParameterizedTest
    @ValueSource(booleans = {true, false})
    void outcomeCoversAllResources(boolean commits) {
        String topic = "commits-" + commits;
        new TransactionTemplate(context.getBean(PlatformTransactionManager.class)).executeWithoutResult(status -> {
            databases.forEach(database -> database.update("INSERT INTO note VALUES (?)", topic));
            jms.convertAndSend(topic, "sent");
            if (!commits) {
                status.setRollbackOnly();
            }
        });
        databases.forEach(database -> assertEquals(commits ? 1 : 0,
                database.queryForList("SELECT * FROM note WHERE topic = ?", topic).size()));
        // An empty queue could also mean that the broker is slow.
        jms.convertAndSend(topic, "later");
        assertEquals(commits ? "sent" : "later", jms.receiveAndConvert(topic));
    }

    @Test
    void thisStarterKeepsTheBehaviourOfJtaAndNamesTheOther() {
        assertTrue(LOG.toString().contains("depend on verdict-plain-spring-boot-starter"), LOG::toString);
        assertTrue(assertThrows(IllegalStateException.class, context.getBean(VerdictGrpc.class)::serverInterceptor)
                .getMessage().contains("compatibility=plain"));
    }

    @Test
    void warns() {
        assertTrue(LOG.toString().contains("VERDICT IS IN TEST MODE"), LOG::toString);
        assertTrue(LOG.toString().contains("ignored spring.datasource.driver-class-name"), LOG::toString);
    }

    @ParameterizedTest
    @ValueSource(strings = {"hikari", "tomcat"})
    void warnsOfSettingsForAnotherPool(String pool) {
        assertTrue(LOG.toString().contains("spring.datasource." + pool + " has no effect"), LOG::toString);
    }

    @Test
    void clientRefusesWhatNeedsACluster() {
        Verdict client = context.getBean(Verdict.class);
        String text = assertThrows(RefusedException.class, () -> client.beginOnce("order 1")).getMessage();
        assertTrue(text.contains("test mode"), text);
    }

    @Test
    void startWithoutThePropertyTimesOutAndNamesIt() {
        String text = assertThrows(RuntimeException.class,
                () -> run("--verdict.start-timeout=200ms", "--logging.level.root=off")).getMessage();
        assertTrue(text.contains("verdict.test-mode=true") && text.contains("no answer within 200 ms"), text);
    }
}
