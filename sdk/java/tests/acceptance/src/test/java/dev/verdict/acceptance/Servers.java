package dev.verdict.acceptance;

import static org.junit.jupiter.api.Assertions.assertEquals;

import dev.verdict.Verdict;
import dev.verdict.servers.ArtemisServer;
import dev.verdict.servers.DatabaseServer;
import dev.verdict.testing.TestCluster;
import jakarta.jms.JMSException;
import jakarta.jms.XAConnection;
import java.io.IOException;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HexFormat;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicInteger;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;
import org.junit.jupiter.api.extension.ExtensionContext;
import org.junit.jupiter.api.extension.ParameterContext;
import org.junit.jupiter.api.extension.ParameterResolver;

/** What all tests share: three nodes, PostgreSQL (bank), MariaDB (shop) and Artemis. */
final class Servers implements AutoCloseable {
    /** Names of the one broker. A test has its own, so that only its own instances can recover its branches. */
    private static final List<String> BROKERS =
            List.of("shared", "survivor", "later", "paused", "overtaken", "hung", "frozen", "slow");

    final DatabaseServer bank;
    final DatabaseServer shop;
    final ArtemisServer broker;
    final TestCluster cluster;
    final Verdict client;
    private final AtomicInteger accounts = new AtomicInteger();
    private final Map<String, XAResource> scanners = new LinkedHashMap<>();
    private final XAConnection brokerConnection;

    /** Passes the servers to the constructor of a test. JUnit closes them after the last one. */
    static final class Resolver implements ParameterResolver {
        @Override
        public boolean supportsParameter(ParameterContext parameter, ExtensionContext context) {
            return parameter.getParameter().getType() == Servers.class;
        }

        @Override
        public Object resolveParameter(ParameterContext parameter, ExtensionContext context) {
            return context.getRoot().getStore(ExtensionContext.Namespace.GLOBAL).computeIfAbsent(Servers.class);
        }
    }

    Servers() throws Exception {
        FutureTask<DatabaseServer> postgres = inBackground(() -> DatabaseServer.postgres("max_connections=200"));
        FutureTask<DatabaseServer> mariadb = inBackground(DatabaseServer::mariaDb);
        FutureTask<ArtemisServer> artemis = inBackground(ArtemisServer::launch);
        bank = postgres.get();
        shop = mariadb.get();
        cluster = startCluster();
        client = Verdict.builder().ignoreEnvironment().nodes(cluster.nodes()).deadline(Duration.ofMinutes(1)).build();
        broker = artemis.get();
        brokerConnection = broker.xaConnectionFactory().createXAConnection();
        scanners.put("broker", brokerConnection.createXASession().getXAResource());
        scanners.put("shop", shop.xaDataSource().getXAConnection().getXAResource());
    }

    private static <T> FutureTask<T> inBackground(Callable<T> work) {
        FutureTask<T> task = new FutureTask<>(work);
        new Thread(task).start();
        return task;
    }

    /** A test has to inspect and stop an application within settle_grace, before the cluster steps in. */
    TestCluster startCluster() throws IOException {
        StringBuilder config = new StringBuilder(
                "timeouts.settle_grace = '10s'\n" + bank.nodeConfig("bank") + shop.nodeConfig("shop"));
        BROKERS.forEach(name -> config.append("resources." + name + " = 'xa'\n"));
        return TestCluster.start(3, config.toString());
    }

    Application.Settings settings(String brokerName) {
        return settings(cluster, brokerName);
    }

    Application.Settings settings(TestCluster nodes, String brokerName) {
        return new Application.Settings(
                String.join(",", nodes.nodes()), bank.jdbcUrl(), shop.jdbcUrl(), broker.url(), brokerName);
    }

    int nextAccount() {
        return accounts.incrementAndGet();
    }

    /** Asks the servers themselves which of them has a prepared branch of a transaction. */
    synchronized List<String> findPrepared(UUID xid) throws Exception {
        List<String> found = new ArrayList<>(
                bank.sql("SELECT 'bank' FROM pg_prepared_xacts WHERE gid LIKE '%" + xid + "%'"));
        for (Map.Entry<String, XAResource> scanner : scanners.entrySet()) {
            for (Xid each : scanner.getValue().recover(XAResource.TMSTARTRSCAN)) {
                if (HexFormat.of().formatHex(each.getGlobalTransactionId()).endsWith(xid.toString().replace("-", ""))) {
                    found.add(scanner.getKey());
                }
            }
        }
        return found;
    }

    @Override
    public void close() throws IOException, SQLException, JMSException, XAException {
        try (bank; shop; broker; cluster; client; brokerConnection) {
            assertEquals(List.of(0, 0, 0), List.of(bank.countPrepared(), shop.countPrepared(), broker.countPrepared()));
        }
    }
}
