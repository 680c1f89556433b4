package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;

import dev.verdict.Verdict;
import dev.verdict.servers.ArtemisServer;
import dev.verdict.servers.Await;
import dev.verdict.servers.DatabaseServer;
import dev.verdict.testing.TestCluster;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.State;
import io.agroal.api.AgroalDataSource;
import jakarta.jms.ConnectionFactory;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Arrays;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.UUID;
import javax.sql.DataSource;
import javax.transaction.xa.XAResource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.BeforeAllCallback;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.extension.ExtensionContext;

/** Three nodes, PostgreSQL (bank), MariaDB (maria), MySQL (mysql), Artemis (orders). Each test has its own account. */
@Timeout(120)
@ExtendWith(ServersBase.SharedServers.class)
abstract class ServersBase {
    static final Map<String, DatabaseServer> SERVERS = new LinkedHashMap<>();
    static final Map<String, DataSource> POOLS = new HashMap<>();
    static ArtemisServer artemis;
    static ConnectionFactory orders;
    static TestCluster cluster;
    static Verdict client;
    static VerdictTransactionManager manager;
    static int account;

    /** The subclasses share the databases and the broker. JUnit closes what is in the store after the last test. */
    static final class SharedServers implements BeforeAllCallback {
        @Override
        public void beforeAll(ExtensionContext context) throws Exception {
            if (artemis == null) {
                ExtensionContext.Store store = context.getRoot().getStore(ExtensionContext.Namespace.GLOBAL);
                SERVERS.put("bank", DatabaseServer.postgres());
                SERVERS.put("maria", DatabaseServer.mariaDb());
                SERVERS.put("mysql", DatabaseServer.mysql());
                SERVERS.forEach(store::put);
                artemis = ArtemisServer.launch();
                store.put("orders", artemis);
            }
        }
    }

    @BeforeAll
    static void start() throws Exception {
        StringBuilder config = new StringBuilder("timeouts.settle_grace = \"1s\"\nresources.orders = \"xa\"\n");
        // Far below the manager's timeouts, which have to count in its place.
        config.append("timeouts.transaction = \"2s\"\n");
        for (String name : SERVERS.keySet()) {
            config.append(SERVERS.get(name).nodeConfig(name));
        }
        cluster = TestCluster.start(3, config.toString());
        client = Verdict.builder().ignoreEnvironment().nodes(cluster.nodes()).build();
        manager = VerdictTransactionManager.builder(client).build();
        for (String name : SERVERS.keySet()) {
            // So few that a connection that is not returned makes a later test fail.
            POOLS.put(name, VerdictDataSource.builder(manager, name, SERVERS.get(name).xaDataSource()).maxSize(2)
                    .build());
        }
        orders = VerdictConnectionFactory.builder(manager, "orders", artemis.xaConnectionFactory()).build();
    }

    @AfterAll
    static void stop() throws Exception {
        for (AutoCloseable each : Arrays.asList(manager, client, cluster)) {
            if (each != null) {
                each.close();
            }
        }
    }

    @BeforeEach
    void nextAccount() throws SQLException {
        account++;
        for (DatabaseServer server : SERVERS.values()) {
            if (server.sql("SELECT 1 FROM account WHERE id = " + account).isEmpty()) {
                server.sql("INSERT INTO account (id, balance) VALUES (" + account + ", 100)");
            }
        }
    }

    @AfterEach
    void nothingIsLeft() throws Exception {
        manager.setTransactionTimeout(0);
        if (manager.getTransaction() != null) {
            manager.rollback();
        }
        for (String name : SERVERS.keySet()) {
            assertEquals(0, SERVERS.get(name).countPrepared(), name);
            assertEquals(0, POOLS.get(name).unwrap(AgroalDataSource.class).getMetrics().activeCount(), name);
        }
    }

    static UUID begin() throws Exception {
        manager.begin();
        return manager.current().xid;
    }

    static String sql(String database, String text) throws SQLException {
        try (Connection connection = POOLS.get(database).getConnection();
                Statement statement = connection.createStatement()) {
            return statement.execute(text) && statement.getResultSet().next()
                    ? statement.getResultSet().getString(1) : null;
        }
    }

    static String addition(int amount) {
        return "UPDATE account SET balance = balance + " + amount + " WHERE id = " + account;
    }

    static void add(String database, int amount) throws SQLException {
        sql(database, addition(amount));
    }

    static void assertBalance(long expected, String database) throws SQLException {
        assertEquals(expected, SERVERS.get(database).balance(account), database);
    }

    static void awaitCommitted(UUID xid) throws InterruptedException {
        Await.until("the transaction has ended", () -> client.get(xid).getState() == State.ENDED);
        assertEquals(Outcome.COMMITTED, client.get(xid).getOutcome());
    }

    /** Enlists a last branch, whose calls run a step of the test. */
    static void during(String call, Scripted.Step step) throws Exception {
        Scripted last = new Scripted();
        last.vote = XAResource.XA_RDONLY;
        last.script.put(call, step);
        manager.getTransaction().enlistResource(new NamedResource("orders", last, null) {
            @Override
            String payload() {
                return "";
            }
        });
    }
}
