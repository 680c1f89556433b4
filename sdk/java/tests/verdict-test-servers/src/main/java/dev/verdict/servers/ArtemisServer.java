package dev.verdict.servers;

import dev.verdict.testing.TestCluster;
import jakarta.jms.JMSConsumer;
import jakarta.jms.JMSContext;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.XAConnection;
import java.io.IOException;
import java.net.InetAddress;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.stream.Stream;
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
public final class ArtemisServer implements AutoCloseable {
    private final Path folder = Files.createTempDirectory("verdict-artemis-");
    private final int port = TestCluster.freePort();
    private Process process;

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
        // The pipe closes when the test's JVM ends, even if that is killed.
        System.in.read();
        Runtime.getRuntime().halt(0);
    }

    /** Starts the broker, also after {@link #kill}, with the same port and data. */
    public void start() throws IOException, InterruptedException {
        Path log = folder.resolve("log");
        // The audit log of the Artemis that Spring Boot 3 chooses throws on Java 25.
        String withoutLogs = "-Dslf4j.provider=org.slf4j.helpers.NOP_FallbackServiceProvider";
        process = new ProcessBuilder(Path.of(System.getProperty("java.home"), "bin", "java").toString(), "-Xmx192m",
                "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", withoutLogs,
                "-cp", System.getProperty("java.class.path"), ArtemisServer.class.getName(), url())
                .directory(folder.toFile()).redirectErrorStream(true).redirectOutput(log.toFile()).start();
        Await.until("Artemis is up", () -> {
            if (!process.isAlive()) {
                throw new AssertionError("Artemis has exited:\n" + Files.readString(log));
            }
            new Socket(InetAddress.getLoopbackAddress(), port).close();
            countPrepared();
            return true;
        });
    }

    /** Ends the broker as a crash would. */
    public void kill() {
        process.destroyForcibly().onExit().join();
    }

    public String url() {
        return "tcp://127.0.0.1:" + port;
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

    @Override
    public void close() throws IOException {
        kill();
        try (Stream<Path> files = Files.walk(folder)) {
            for (Path file : files.sorted(Comparator.reverseOrder()).toList()) {
                Files.delete(file);
            }
        }
    }
}
