package dev.verdict.servers;

import jakarta.jms.JMSConsumer;
import jakarta.jms.JMSContext;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.XAConnection;
import java.io.IOException;
import java.net.InetAddress;
import java.net.Socket;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import org.apache.activemq.artemis.core.config.Configuration;
import org.apache.activemq.artemis.core.config.impl.ConfigurationImpl;
import org.apache.activemq.artemis.core.server.JournalType;
import org.apache.activemq.artemis.core.server.embedded.EmbeddedActiveMQ;
import org.apache.activemq.artemis.core.settings.impl.AddressSettings;
import org.apache.activemq.artemis.jms.client.ActiveMQConnectionFactory;
import org.apache.activemq.artemis.jms.client.ActiveMQXAConnectionFactory;

/** An Artemis broker with a journal, in its own JVM. It creates queues when they are used. */
public final class ArtemisServer extends ServerProcess {
    private ArtemisServer() throws IOException {
    }

    public static ArtemisServer launch() throws Exception {
        ArtemisServer server = new ArtemisServer();
        server.start();
        return server;
    }

    /** The broker's process. The argument is its URL. */
    public static void main(String[] arguments) throws Exception {
        Configuration settings = new ConfigurationImpl().setSecurityEnabled(false).setJMXManagementEnabled(false)
                .setJournalType(JournalType.NIO).setJournalFileSize(1 << 20).setMaxDiskUsage(-1)
                .addAcceptorConfiguration("tcp", arguments[0])
                .addAddressSetting("#", new AddressSettings().setAutoDeleteQueues(false).setAutoDeleteAddresses(false));
        new EmbeddedActiveMQ().setConfiguration(settings).start();
        Thread.currentThread().join();
    }

    @Override
    protected List<String> command() {
        return List.of(Path.of(System.getProperty("java.home"), "bin", "java").toString(), "-Xmx192m",
                "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", System.getProperty("java.class.path"),
                ArtemisServer.class.getName(), url());
    }

    @Override
    protected void probe() throws Exception {
        new Socket(InetAddress.getLoopbackAddress(), port()).close();
        countPrepared();
    }

    public String url() {
        return "tcp://127.0.0.1:" + port();
    }

    public ActiveMQXAConnectionFactory xaConnectionFactory() {
        return new ActiveMQXAConnectionFactory(url());
    }

    public int countPrepared() throws JMSException, XAException {
        try (ActiveMQXAConnectionFactory factory = xaConnectionFactory();
                XAConnection connection = factory.createXAConnection()) {
            return connection.createXASession().getXAResource().recover(XAResource.TMSTARTRSCAN).length;
        }
    }

    /** Takes all text messages from a queue. */
    public List<String> drain(String queue) throws JMSException {
        List<String> texts = new ArrayList<>();
        try (ActiveMQConnectionFactory factory = new ActiveMQConnectionFactory(url());
                JMSContext context = factory.createContext()) {
            JMSConsumer consumer = context.createConsumer(context.createQueue(queue));
            for (Message next = consumer.receiveNoWait(); next != null; next = consumer.receiveNoWait()) {
                texts.add(next.getBody(String.class));
            }
        }
        return texts;
    }
}
