package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;

import dev.verdict.Verdict;
import jakarta.jms.Connection;
import jakarta.jms.ConnectionFactory;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.Session;
import java.util.Collections;
import java.util.Enumeration;
import java.util.List;
import java.util.UUID;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.ActiveMQXAConnectionFactory;
import org.apache.activemq.broker.BrokerService;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;

/** The XA connections of ActiveMQ Classic make only XA sessions, whatever mode is asked for. */
@Timeout(120)
class ActiveMqClassicTest {
    private static final String URL = "vm://classic?create=false&jms.alwaysSyncSend=true&jms.sendAcksAsync=false";
    private static final ConnectionFactory PLAIN = new ActiveMQConnectionFactory(URL);
    private static BrokerService broker;
    private static VerdictTransactionManager manager;
    private static ConnectionFactory pooled;

    @BeforeAll
    static void start() throws Exception {
        broker = new BrokerService();
        broker.setBrokerName("classic");
        broker.setPersistent(false);
        broker.setUseJmx(false);
        broker.start();
        manager = VerdictTransactionManager.builder(Verdict.inTestMode()).build();
        pooled = VerdictConnectionFactory.builder(manager, "orders", new ActiveMQXAConnectionFactory(URL)).build();
    }

    @AfterAll
    static void stop() throws Exception {
        manager.close();
        broker.stop();
    }

    /** Receives a message and forwards it. Returns the name of the first queue. */
    private static String forward(ConnectionFactory factory, int mode, boolean confirms) throws JMSException {
        String queue = UUID.randomUUID().toString();
        try (Connection connection = PLAIN.createConnection()) {
            Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
            session.createProducer(session.createQueue(queue)).send(session.createTextMessage("in"));
        }
        try (Connection connection = factory.createConnection();
                Session session = connection.createSession(mode == Session.SESSION_TRANSACTED, mode)) {
            connection.start();
            Message message = session.createConsumer(session.createQueue(queue)).receive(60_000);
            session.createProducer(session.createQueue(queue + "out")).send(session.createTextMessage("out"));
            if (confirms && mode == Session.SESSION_TRANSACTED) {
                session.commit();
            } else if (confirms) {
                message.acknowledge();
            }
        }
        return queue;
    }

    /** How many messages both queues have. */
    private static List<Integer> count(String queue) throws JMSException {
        try (Connection connection = PLAIN.createConnection()) {
            connection.start();
            Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
            return List.of(count(session, queue), count(session, queue + "out"));
        }
    }

    private static int count(Session session, String queue) throws JMSException {
        Enumeration<?> messages = session.createBrowser(session.createQueue(queue)).getEnumeration();
        return Collections.list(messages).size();
    }

    @ParameterizedTest
    @CsvSource({"SESSION_TRANSACTED, true, 0, 1", "SESSION_TRANSACTED, false, 1, 0", "CLIENT_ACKNOWLEDGE, true, 0, 1",
        "CLIENT_ACKNOWLEDGE, false, 1, 1", "AUTO_ACKNOWLEDGE, false, 0, 1"})
    void sessionOutsideOfTransactionsIsAnOrdinaryOne(String name, boolean confirms, int left, int forwarded)
            throws Exception {
        int mode = Session.class.getField(name).getInt(null);
        for (ConnectionFactory factory : List.of(PLAIN, pooled)) {
            assertEquals(List.of(left, forwarded), count(forward(factory, mode, confirms)), factory.toString());
        }
    }

    @ParameterizedTest
    @ValueSource(booleans = {true, false})
    void sessionInATransactionEndsWithIt(boolean commits) throws Exception {
        String queue = UUID.randomUUID().toString();
        manager.begin();
        try (Connection connection = pooled.createConnection()) {
            Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
            session.createProducer(session.createQueue(queue)).send(session.createTextMessage("paid"));
        }
        if (commits) {
            manager.commit();
        } else {
            manager.rollback();
        }
        assertEquals(List.of(commits ? 1 : 0, 0), count(queue));
    }
}
