package dev.verdict.differential;

import dev.verdict.jta.VerdictConnectionFactory;
import dev.verdict.jta.VerdictTransactionManager;
import jakarta.jms.ConnectionFactory;
import jakarta.jms.JMSConsumer;
import jakarta.jms.JMSContext;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import java.util.ArrayList;
import java.util.List;
import org.apache.activemq.artemis.core.config.impl.ConfigurationImpl;
import org.apache.activemq.artemis.core.server.embedded.EmbeddedActiveMQ;
import org.apache.activemq.artemis.core.settings.impl.AddressSettings;
import org.apache.activemq.artemis.jms.client.ActiveMQConnectionFactory;
import org.apache.activemq.artemis.jms.client.ActiveMQXAConnectionFactory;
import org.springframework.jms.core.JmsTemplate;

/** Artemis in this process, with one queue. */
final class Broker {
    private static final String URL = "vm://0";
    private static final String QUEUE = "items";

    private final VerdictTransactionManager manager;
    private ConnectionFactory ordinary;
    private ConnectionFactory enlisting;
    private JMSContext plain;

    Broker(VerdictTransactionManager manager) {
        this.manager = manager;
    }

    /** Only the first call has an effect. */
    void start(String resource) throws Exception {
        if (plain != null) {
            return;
        }
        new EmbeddedActiveMQ().setConfiguration(new ConfigurationImpl().setSecurityEnabled(false)
                .setJMXManagementEnabled(false).setPersistenceEnabled(false).addAcceptorConfiguration("vm", URL)
                .addAddressSetting("#", new AddressSettings().setAutoDeleteQueues(false).setAutoDeleteAddresses(false)))
                .start();
        ordinary = new ActiveMQConnectionFactory(URL);
        plain = ordinary.createContext();
        enlisting = VerdictConnectionFactory.builder(manager, resource, new ActiveMQXAConnectionFactory(URL)).build();
    }

    JMSContext openTransacted() {
        return plain.createContext(JMSContext.SESSION_TRANSACTED);
    }

    JMSContext openEnlisted() {
        return enlisting.createContext();
    }

    JmsTemplate transactedTemplate(boolean isBranch) {
        JmsTemplate template = new JmsTemplate(isBranch ? enlisting : ordinary);
        template.setSessionTransacted(true);
        template.setDefaultDestinationName(QUEUE);
        return template;
    }

    static void send(JMSContext context, int number) {
        context.createProducer().send(context.createQueue(QUEUE), Integer.toString(number));
    }

    List<Integer> drain() throws JMSException {
        List<Integer> numbers = new ArrayList<>();
        try (JMSConsumer consumer = plain.createConsumer(plain.createQueue(QUEUE))) {
            for (Message next = consumer.receiveNoWait(); next != null; next = consumer.receiveNoWait()) {
                numbers.add(Integer.valueOf(next.getBody(String.class)));
            }
        }
        return numbers;
    }
}
