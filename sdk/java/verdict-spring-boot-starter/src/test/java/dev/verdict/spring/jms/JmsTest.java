package dev.verdict.spring.jms;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import dev.verdict.servers.ArtemisServer;
import dev.verdict.servers.Await;
import dev.verdict.servers.DatabaseServer;
import dev.verdict.testing.TestCluster;
import jakarta.jms.Connection;
import jakarta.jms.ConnectionFactory;
import jakarta.jms.JMSContext;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageListener;
import jakarta.jms.Session;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.apache.activemq.artemis.jms.client.ActiveMQConnectionFactory;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.Arguments;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.MethodSource;
import org.springframework.boot.Banner;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jms.core.JmsTemplate;
import org.springframework.jms.listener.DefaultMessageListenerContainer;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

/** Runs each program in plain Spring Boot and with the starter, on one broker. */
@Timeout(120)
class JmsTest {
    @SpringBootApplication
    static class Application {
    }

    /** One run of a program, with a queue and an account of its own. */
    private record Run(ConfigurableApplicationContext context, int account) {
        String queue() {
            return "q" + account;
        }

        ConnectionFactory factory() {
            return context.getBean(ConnectionFactory.class);
        }

        JmsTemplate template(boolean isTransacted) {
            JmsTemplate template = new JmsTemplate(factory());
            template.setSessionTransacted(isTransacted);
            return template;
        }

        /** Takes 1 from the account, in a transaction that ends with {@code rest}. */
        void debit(Runnable rest) {
            new TransactionTemplate(context.getBean(PlatformTransactionManager.class)).executeWithoutResult(status -> {
                new JdbcTemplate(context.getBean(DataSource.class))
                        .update("UPDATE account SET balance = balance - 1 WHERE id = ?", account);
                rest.run();
            });
        }
    }

    @FunctionalInterface
    private interface Program {
        /** Returns what it has observed. */
        List<Object> run(Run run) throws Exception;
    }

    private static final AtomicInteger ACCOUNTS = new AtomicInteger();
    private static DatabaseServer bank;
    private static ArtemisServer artemis;
    private static TestCluster cluster;
    private static ConfigurableApplicationContext plain;
    private static ConfigurableApplicationContext verdict;

    @BeforeAll
    static void start() throws Exception {
        bank = DatabaseServer.postgres();
        artemis = ArtemisServer.launch();
        cluster = TestCluster.start(1, "resources.orders = \"xa\"\n" + bank.nodeConfig("bank"));
        // Boot's cache of sessions would keep unacknowledged messages after close(), against the specification.
        plain = boot("spring.jta.enabled=false", "spring.jms.cache.enabled=false");
        verdict = boot("verdict.nodes=" + String.join(",", cluster.nodes()), "verdict.datasource.resource=bank",
                "verdict.jms.resource=orders");
    }

    private static ConfigurableApplicationContext boot(String... properties) {
        return new SpringApplicationBuilder(Application.class).web(WebApplicationType.NONE).bannerMode(Banner.Mode.OFF)
                .properties("logging.level.root=error", "spring.datasource.url=" + bank.jdbcUrl(),
                        "spring.datasource.username=postgres", "spring.artemis.mode=native",
                        "spring.artemis.broker-url=" + artemis.url())
                .properties(properties).run();
    }

    @AfterAll
    static void stop() throws Exception {
        for (AutoCloseable each : Arrays.asList(verdict, plain, cluster, artemis, bank)) {
            if (each != null) {
                each.close();
            }
        }
    }

    private static List<Object> run(ConfigurableApplicationContext context, Program program) throws Exception {
        return program.run(new Run(context, ACCOUNTS.incrementAndGet()));
    }

    /** Returns what both have observed. */
    private static List<Object> compare(Program program) throws Exception {
        List<Object> expected = run(plain, program);
        assertEquals(expected, run(verdict, program));
        return expected;
    }

    private static void put(String queue, String text) {
        try (ActiveMQConnectionFactory factory = new ActiveMQConnectionFactory(artemis.url());
                JMSContext context = factory.createContext()) {
            context.createProducer().send(context.createQueue(queue), text);
        }
    }

    private static int mode(String name) throws ReflectiveOperationException {
        return Session.class.getField(name).getInt(null);
    }

    static Stream<Arguments> modesAndEndings() {
        return Stream.of("SESSION_TRANSACTED", "CLIENT_ACKNOWLEDGE", "AUTO_ACKNOWLEDGE").flatMap(mode ->
                Stream.of("commit", "rollback", "acknowledge", "recover", "close").map(end -> Arguments.of(mode, end)));
    }

    /** The second session shows what the first one has left in the pool. */
    @ParameterizedTest
    @MethodSource("modesAndEndings")
    void sessionOutsideOfTransactionsIsAnOrdinaryOne(String mode, String ending) throws Exception {
        compare(run -> {
            List<Object> seen = new ArrayList<>();
            put(run.queue(), "in");
            try (Connection connection = run.factory().createConnection()) {
                connection.start();
                try (Session session = connection.createSession(mode(mode))) {
                    Message message = session.createConsumer(session.createQueue(run.queue())).receive(60_000);
                    session.createProducer(session.createQueue(run.queue() + "out"))
                            .send(session.createTextMessage("out"));
                    seen.addAll(List.of(session.getTransacted(), session.getAcknowledgeMode()));
                    seen.add(end(session, message, ending));
                }
                try (Session next = connection.createSession(mode(mode))) {
                    end(next, null, "commit");
                }
            }
            seen.addAll(List.of(artemis.drain(run.queue()), artemis.drain(run.queue() + "out")));
            return seen;
        });
    }

    private static String end(Session session, Message message, String ending) {
        try {
            switch (ending) {
                case "commit" -> session.commit();
                case "rollback" -> session.rollback();
                case "acknowledge" -> message.acknowledge();
                case "recover" -> session.recover();
                default -> session.close();
            }
            return "done";
        } catch (JMSException error) {
            return error.getClass().getName();
        }
    }

    @ParameterizedTest
    @CsvSource({"true", "false"})
    void transactedContextOutsideOfTransactionsIsAnOrdinaryOne(boolean commits) throws Exception {
        List<Object> sent = compare(run -> {
            try (JMSContext context = run.factory().createContext(JMSContext.SESSION_TRANSACTED)) {
                context.createProducer().send(context.createQueue(run.queue()), "undone");
                context.rollback();
                context.createProducer().send(context.createQueue(run.queue()), "kept");
                if (commits) {
                    context.commit();
                }
            }
            return List.copyOf(artemis.drain(run.queue()));
        });
        assertEquals(commits ? List.of("kept") : List.of(), sent);
    }

    @ParameterizedTest
    @CsvSource({"true", "false"})
    void transactedTemplateEndsWithTheTransaction(boolean commits) throws Exception {
        List<Object> seen = compare(run -> {
            Runnable send = () -> run.template(true).convertAndSend(run.queue(), "paid");
            if (commits) {
                run.debit(send);
            } else {
                assertThrows(ArithmeticException.class, () -> run.debit(() -> {
                    send.run();
                    throw new ArithmeticException();
                }));
            }
            return List.of(bank.balance(run.account()), artemis.drain(run.queue()));
        });
        assertEquals(commits ? List.of(99L, List.of("paid")) : List.of(100L, List.of()), seen);
    }

    /**
     * The container has no transaction manager. Its listener debits and forwards in a transaction, and throws at the
     * first delivery. Returns the balance and what was forwarded.
     */
    private static Program listen(String mode, boolean forwards) {
        return run -> {
            AtomicInteger deliveries = new AtomicInteger();
            DefaultMessageListenerContainer container = new DefaultMessageListenerContainer();
            container.setConnectionFactory(run.factory());
            container.setDestinationName(run.queue());
            container.setSessionTransacted(mode.equals("SESSION_TRANSACTED"));
            container.setSessionAcknowledgeMode(mode(mode));
            container.setReceiveTimeout(50);
            container.setErrorHandler(error -> { });
            container.setMessageListener((MessageListener) message -> run.debit(() -> {
                int delivery = deliveries.incrementAndGet();
                if (forwards) {
                    run.template(false).convertAndSend(run.queue() + "out", "delivery " + delivery);
                }
                if (delivery == 1) {
                    throw new ArithmeticException();
                }
            }));
            container.initialize();
            container.start();
            try {
                put(run.queue(), "first");
                if (mode.equals("AUTO_ACKNOWLEDGE")) {
                    put(run.queue(), "second");
                }
                Await.until("a second delivery", () -> deliveries.get() == 2);
                // A shutdown would interrupt the listener.
                CountDownLatch stopped = new CountDownLatch(1);
                container.stop(stopped::countDown);
                stopped.await();
            } finally {
                container.shutdown();
            }
            assertEquals(List.of(), artemis.drain(run.queue()));
            return List.of(bank.balance(run.account()), artemis.drain(run.queue() + "out"));
        };
    }

    @ParameterizedTest
    @CsvSource({"SESSION_TRANSACTED", "CLIENT_ACKNOWLEDGE"})
    void listenerThatThrowsGetsItsMessageAgain(String mode) throws Exception {
        assertEquals(List.of(99L, List.of()), compare(listen(mode, false)));
    }

    /** Plain Spring would send through the listener's session, also for a transaction that rolls back. */
    @ParameterizedTest
    @CsvSource({"SESSION_TRANSACTED", "CLIENT_ACKNOWLEDGE", "AUTO_ACKNOWLEDGE"})
    void messageOfAListenerBelongsToItsTransaction(String mode) throws Exception {
        assertEquals(List.of(99L, List.of("delivery 2")), run(verdict, listen(mode, true)));
    }
}
