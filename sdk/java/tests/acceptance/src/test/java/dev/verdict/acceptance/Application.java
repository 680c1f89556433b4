package dev.verdict.acceptance;

import dev.verdict.Verdict;
import dev.verdict.jta.VerdictConnectionFactory;
import dev.verdict.jta.VerdictDataSource;
import dev.verdict.jta.VerdictTransactionManager;
import jakarta.jms.ConnectionFactory;
import jakarta.jms.JMSContext;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.List;
import java.util.UUID;
import javax.sql.DataSource;
import org.apache.activemq.artemis.jms.client.ActiveMQXAConnectionFactory;
import org.mariadb.jdbc.MariaDbDataSource;
import org.postgresql.xa.PGXADataSource;

/** The application under test, with the SDK's defaults. It moves 5 from bank to shop, and sends a message. */
final class Application implements AutoCloseable {
    /** {@code broker} is the name of the resource, or empty for an application without messages. */
    record Settings(String nodes, String bankUrl, String shopUrl, String brokerUrl, String broker) {
        List<String> toArguments() {
            return List.of(nodes, bankUrl, shopUrl, brokerUrl, broker);
        }

        static Settings parse(String[] arguments) {
            return new Settings(arguments[0], arguments[1], arguments[2], arguments[3], arguments[4]);
        }

        List<String> branches() {
            return broker.isEmpty() ? List.of("bank", "shop") : List.of("bank", "broker", "shop");
        }
    }

    final Settings settings;
    final VerdictTransactionManager manager;
    final DataSource bank;
    final DataSource shop;
    private final Verdict client;
    private final ConnectionFactory messages;

    Application(Settings settings) throws SQLException {
        this.settings = settings;
        client = Verdict.builder().ignoreEnvironment().nodes(settings.nodes()).build();
        manager = VerdictTransactionManager.builder(client).build();
        PGXADataSource postgres = new PGXADataSource();
        postgres.setUrl(settings.bankUrl());
        bank = VerdictDataSource.builder(manager, "bank", Observed.wrap("bank", postgres)).build();
        MariaDbDataSource mariadb = new MariaDbDataSource(settings.shopUrl());
        shop = VerdictDataSource.builder(manager, "shop", Observed.wrap("shop", mariadb)).build();
        messages = settings.broker().isEmpty() ? null : VerdictConnectionFactory
                .builder(manager, settings.broker(), new ActiveMQXAConnectionFactory(settings.brokerUrl())).build();
    }

    /** Begins a transaction, and does all of its work. */
    UUID beginTransfer(int account) throws Exception {
        manager.begin();
        add(bank, account, -5);
        if (messages != null) {
            try (JMSContext context = messages.createContext()) {
                context.createProducer().send(context.createQueue("account" + account), "moved");
            }
        }
        add(shop, account, 5);
        return (UUID) manager.synchronizationRegistry().getTransactionKey();
    }

    static void add(DataSource database, int account, int amount) throws SQLException {
        try (Connection connection = database.getConnection(); Statement statement = connection.createStatement()) {
            statement.execute("UPDATE account SET balance = balance + " + amount + " WHERE id = " + account);
        }
    }

    @Override
    public void close() {
        manager.close();
        client.close();
    }
}
