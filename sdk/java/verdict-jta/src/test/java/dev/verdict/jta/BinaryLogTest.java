package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import dev.verdict.Verdict;
import dev.verdict.jta.internal.Proxies;
import dev.verdict.servers.Await;
import dev.verdict.servers.DatabaseServer;
import dev.verdict.testing.TestCluster;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.State;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicReference;
import javax.sql.DataSource;
import javax.sql.XAConnection;
import javax.sql.XADataSource;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** A transaction whose only branch is in MariaDB with a binary log, which loses one-phase commits in a crash. */
@Timeout(120)
class BinaryLogTest {
    private static DatabaseServer server;
    private TestCluster cluster;
    private Verdict client;
    private VerdictTransactionManager manager;
    private DataSource pool;
    /** Around the driver's next commit. */
    private final AtomicReference<Proxies.Interceptor> fault = new AtomicReference<>();

    @BeforeAll
    static void startServer() throws Exception {
        // The last setting keeps the background flush from hiding a loss.
        server = DatabaseServer.mariaDb("log-bin", "sync-binlog=1", "innodb-flush-log-at-timeout=600");
    }

    @AfterAll
    static void stopServer() throws Exception {
        server.close();
    }

    @BeforeEach
    void start() throws Exception {
        server.sql("UPDATE account SET balance = 0");
        cluster = TestCluster.start(1, server.nodeConfig("shop") + "resources.own = 'xa'");
        client = Verdict.builder().ignoreEnvironment().nodes(cluster.nodes()).build();
        manager = VerdictTransactionManager.builder(client).build();
    }

    @AfterEach
    void stop() {
        manager.close();
        client.close();
        cluster.close();
    }

    private void open(XADataSource source) throws SQLException {
        pool = VerdictDataSource.builder(manager, "shop", source).build();
    }

    private void openWithFault(Proxies.Interceptor atCommit) throws SQLException {
        Proxies.Interceptor once = (method, arguments, call) -> method.getName().equals("commit") && fault.get() != null
                ? fault.getAndSet(null).intercept(method, arguments, call) : call.proceed();
        open(Proxies.wrap(server.xaDataSource(), OtherDatabasesTest.wrapping(XAConnection.class,
                OtherDatabasesTest.wrapping(XAResource.class, once)), XADataSource.class));
        fault.set(atCommit);
    }

    private UUID commit(String sql, boolean isReadOnly) throws Exception {
        manager.begin();
        UUID xid = manager.current().xid;
        manager.configureConnections(Connection.TRANSACTION_NONE, isReadOnly);
        try (Connection connection = pool.getConnection(); Statement statement = connection.createStatement()) {
            statement.execute(sql);
        }
        manager.commit();
        return xid;
    }

    private UUID addOne() throws Exception {
        return commit("UPDATE account SET balance = balance + 1 WHERE id = 1", false);
    }

    private static void assertSettled(long balance) throws Exception {
        Await.until("nothing is prepared", () -> server.countPrepared() == 0);
        assertEquals(balance, server.balance(1));
    }

    @Test
    void aCommitSurvivesACrashOfTheServer() throws Exception {
        open(server.xaDataSource());
        for (int count = 0; count < 20; count++) {
            addOne();
        }
        server.crash();
        assertSettled(20);
    }

    @Test
    void soDoesOneWhoseResourceIsRegisteredByHand() throws Exception {
        RegisteredResource registered = manager.register("own", "", () -> {
            XAConnection connection = server.xaDataSource().getXAConnection();
            return new RecoveryConnection(connection.getXAResource(), connection::close);
        });
        XAConnection connection = server.xaDataSource().getXAConnection();
        Statement statement = connection.getConnection().createStatement();
        for (int count = 0; count < 20; count++) {
            manager.begin();
            manager.getTransaction().enlistResource(registered.wrap(connection.getXAResource()));
            statement.execute("UPDATE account SET balance = balance + 1 WHERE id = 1");
            manager.commit();
        }
        server.crash();
        assertSettled(20);
    }

    @Test
    void itNeedsNoClusterAndAReadOnlyOneWritesNothing() throws Exception {
        open(server.xaDataSource());
        cluster.kill(1);
        addOne();
        assertSettled(1);
        List<String> position = server.sql("SELECT @@gtid_binlog_pos");
        commit("SELECT * FROM account", true);
        assertEquals(position, server.sql("SELECT @@gtid_binlog_pos"));
    }

    @ParameterizedTest
    @ValueSource(booleans = {false, true})
    void theClusterFinishesACommitThatACrashInterrupts(boolean hasArrived) throws Exception {
        openWithFault((method, arguments, call) -> {
            if (hasArrived) {
                call.proceed();
            }
            server.crash();
            return call.proceed();
        });
        UUID xid = addOne();
        assertSettled(1);
        Await.until("the transaction has ended", () -> client.get(xid).getState() == State.ENDED);
        assertEquals(Outcome.COMMITTED, client.get(xid).getOutcome());
    }

    @Test
    void anAbortThatComesTooLateIsNotReportedAsARollback() throws Exception {
        openWithFault((method, arguments, call) -> {
            call.proceed();
            client.rollback(manager.current().xid, "as for a paused application");
            throw new XAException(XAException.XAER_RMFAIL);
        });
        assertThrows(OutcomeUnknownException.class, this::addOne);
        assertSettled(1);
    }
}
