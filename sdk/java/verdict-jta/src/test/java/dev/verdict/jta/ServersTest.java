package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.Verdict;
import dev.verdict.jta.internal.xa.BranchXid;
import dev.verdict.servers.Await;
import dev.verdict.servers.DatabaseServer;
import dev.verdict.testing.TestCluster;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.Settlement;
import jakarta.jms.JMSContext;
import jakarta.jms.JMSException;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import jakarta.transaction.RollbackException;
import jakarta.transaction.Status;
import jakarta.transaction.Transaction;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.List;
import java.util.Locale;
import java.util.Set;
import java.util.UUID;
import javax.sql.XADataSource;
import javax.transaction.xa.XAException;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.postgresql.xa.PGXADataSource;

/** Commits, timeouts, recovery and the start, with real databases and a real broker. */
class ServersTest extends ServersBase {
    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void twoDatabasesCommitAndRollBack(String shop) throws Exception {
        for (int round = 0; round < 3; round++) {
            UUID xid = begin();
            add("bank", -5);
            add(shop, 2);
            add(shop, 3);
            manager.commit();
            awaitCommitted(xid);
            assertEquals("1", sql(shop, "SELECT count(*) FROM verdict_branches WHERE HEX(gtrid) LIKE '%"
                    + xid.toString().replace("-", "").toUpperCase(Locale.ROOT) + "'"));
            begin();
            add("bank", -50);
            add(shop, 50);
            manager.rollback();
        }
        assertBalance(85, "bank");
        assertBalance(115, shop);
        add("bank", 1);
        add(shop, 1);
        assertBalance(86, "bank");
        assertBalance(116, shop);
    }

    @ParameterizedTest
    @ValueSource(strings = {"bank", "maria", "mysql"})
    void refusalRollsPreparedBranchesBack(String database) throws Exception {
        UUID xid = begin();
        add(database, 5);
        during("prepare", () -> {
            assertEquals(1, SERVERS.get(database).countPrepared());
            throw new XAException(XAException.XA_RBROLLBACK);
        });
        assertThrows(RollbackException.class, manager::commit);
        assertEquals(Outcome.ABORTED, client.get(xid).getOutcome());
        assertBalance(100, database);
    }

    @ParameterizedTest
    @ValueSource(booleans = {false, true})
    void ignoredErrorInPostgresRollsBack(boolean hasSecondBranch) throws Exception {
        begin();
        if (hasSecondBranch) {
            add("maria", 5);
        }
        add("bank", -5);
        assertThrows(SQLException.class, () -> add("bank", -500));
        assertThrows(RollbackException.class, manager::commit);
        assertBalance(100, "bank");
        assertBalance(100, "maria");
    }

    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void ignoredErrorInMysqlUndoesOnlyItsStatement(String shop) throws Exception {
        begin();
        add("bank", -5);
        add(shop, 5);
        assertThrows(SQLException.class, () -> add(shop, -500));
        manager.commit();
        assertBalance(105, shop);
    }

    @Test
    void statementThatPostgresCannotPrepareRollsBack() throws Exception {
        begin();
        add("maria", 5);
        sql("bank", "CREATE TEMPORARY TABLE scratch (id int)");
        assertThrows(RollbackException.class, manager::commit);
        assertBalance(100, "maria");
    }

    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void readOnlyBranches(String shop) throws Exception {
        UUID xid = begin();
        sql("bank", "SELECT 1 FROM account");
        add(shop, 5);
        manager.commit();
        awaitCommitted(xid);
        xid = begin();
        sql(shop, "SELECT 1 FROM account");
        add("bank", 5);
        manager.commit();
        awaitCommitted(xid);
        assertBalance(105, shop);
        assertBalance(105, "bank");
    }

    @Test
    void onePhaseCommitNeedsNoCluster() throws Exception {
        List.of(1, 2, 3).forEach(cluster::kill);
        try {
            for (String database : SERVERS.keySet()) {
                begin();
                add(database, 5);
                manager.commit();
                assertBalance(105, database);
            }
        } finally {
            List.of(1, 2, 3).forEach(cluster::restart);
            cluster.leader();
        }
    }

    @ParameterizedTest
    @ValueSource(strings = {"bank", "maria", "mysql"})
    void requiresNewTakesSecondConnection(String database) throws Exception {
        begin();
        add(database, 1);
        Statement outer = POOLS.get(database).getConnection().createStatement();
        Transaction suspended = manager.suspend();
        assertThrows(SQLException.class, () -> outer.execute("SELECT 1"));
        nextAccount();
        begin();
        assertThrows(SQLException.class, () -> outer.execute("SELECT 1"));
        add(database, 7);
        manager.commit();
        assertBalance(107, database);
        manager.resume(suspended);
        outer.execute(addition(1));
        manager.rollback();
        assertBalance(107, database);
        assertEquals(100, SERVERS.get(database).balance(account - 1));
        assertThrows(SQLException.class, () -> outer.execute("SELECT 1"));
    }

    @Test
    void connectionFromBeforeTheTransactionIsRefused() throws Exception {
        try (Connection early = POOLS.get("bank").getConnection(); Statement statement = early.createStatement()) {
            begin();
            assertThrows(SQLException.class, () -> statement.execute(addition(1)));
            manager.rollback();
        }
        assertBalance(100, "bank");
    }

    @ParameterizedTest
    @ValueSource(strings = {"bank", "maria", "mysql"})
    void timeoutFreesTheLocksOfThreadThatWaits(String database) throws Exception {
        DatabaseServer server = SERVERS.get(database);
        int own = account;
        nextAccount();
        try (Connection blocker = DriverManager.getConnection(server.jdbcUrl())) {
            blocker.setAutoCommit(false);
            blocker.createStatement().execute(addition(1));
            manager.setTransactionTimeout(1);
            begin();
            Connection old = POOLS.get(database).getConnection();
            Statement statement = old.createStatement();
            statement.execute("UPDATE account SET balance = 0 WHERE id = " + own);
            assertThrows(SQLException.class, () -> statement.execute(addition(1)));
            Await.until("the lock is free", () -> server.isUnlocked(own));
            assertThrows(SQLException.class, () -> statement.execute("SELECT 1"));
            assertThrows(SQLException.class, () -> old.createStatement().execute("SELECT 1"));
            assertThrows(SQLException.class, POOLS.get(database)::getConnection);
            assertThrows(RollbackException.class, manager::commit);
            String text = assertThrows(SQLException.class, old::createStatement).getMessage();
            assertTrue(text.contains("timed out"), text);
        }
        assertEquals(100, server.balance(own));
        add(database, 1);
        assertBalance(101, database);
    }

    @Test
    void anExhaustedPoolNamesItself() throws Exception {
        var pool = VerdictDataSource.builder(manager, "bank", SERVERS.get("bank").xaDataSource()).maxSize(1)
                .acquisitionTimeout(Duration.ofSeconds(2)).minSize(1).build();
        Connection only = pool.getConnection();
        String text = assertThrows(SQLException.class, pool::getConnection).getMessage();
        only.close();
        assertTrue(text.startsWith("bank: no connection became free") && text.contains("1 in use"), text);
    }

    @ParameterizedTest
    @ValueSource(strings = {"bank", "maria", "mysql"})
    void agentCommitsBranchWhoseSessionEndedAfterPrepare(String database) throws Exception {
        UUID xid = begin();
        add(database, 5);
        String kill = database.equals("bank")
                ? sql(database, "SELECT 'SELECT pg_terminate_backend(' || pg_backend_pid() || ', 60000)'")
                : "KILL " + sql(database, "SELECT CONNECTION_ID()");
        during("prepare", () -> SERVERS.get(database).sql(kill));
        manager.commit();
        awaitCommitted(xid);
        assertBalance(105, database);
    }

    @ParameterizedTest
    @CsvSource({"bank, false", "bank, true", "mysql, false", "mysql, true"})
    void branchThatWasCommittedByHandIsNoRollback(String database, boolean isAbortedFirst) throws Exception {
        UUID xid = begin();
        add(database, 5);
        during("prepare", () -> {
            DatabaseServer server = SERVERS.get(database);
            BranchXid name = new BranchXid(manager.cluster.id, xid, 1, database);
            server.sql(database.equals("bank")
                    ? "COMMIT PREPARED '" + server.sql("SELECT gid FROM pg_prepared_xacts").get(0) + "'"
                    : "XA COMMIT " + MysqlResource.key(name) + ", " + name.getFormatId());
            if (isAbortedFirst) {
                client.rollback(xid, "cancelled");
            }
            throw new XAException(XAException.XA_RBROLLBACK);
        });
        assertTrue(assertThrows(Exception.class, manager::commit).getMessage().contains("HEURISTIC_COMMIT"));
        assertBalance(105, database);
    }

    @Test
    void killedSessionHidesNoRollbackByHand() throws Exception {
        begin();
        add("bank", 5);
        during("prepare", () -> {
            DatabaseServer bank = SERVERS.get("bank");
            bank.sql("SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity"
                    + " WHERE query LIKE '%PREPARE TRANSACTION%' AND pid <> pg_backend_pid()");
            bank.sql("ROLLBACK PREPARED '" + bank.sql("SELECT gid FROM pg_prepared_xacts").get(0) + "'");
        });
        assertTrue(assertThrows(Exception.class, manager::commit).getMessage().contains("HEURISTIC_ROLLBACK"));
        assertBalance(100, "bank");
    }

    /** The agent finds nothing prepared. Without valid evidence it would report a hazard. */
    @ParameterizedTest
    @ValueSource(strings = {"bank", "maria", "mysql"})
    void agentAcceptsTheEvidenceOfUnreportedCommit(String database) throws Exception {
        UUID xid = begin();
        add(database, 5);
        Scripted last = new Scripted();
        last.script.put("commit", () -> {
            throw new InternalError("the process ends before its report");
        });
        manager.getTransaction().enlistResource(new NamedResource("orders", last, null) {
            @Override
            String payload() {
                return "no such broker";
            }
        });
        assertThrows(InternalError.class, manager::commit);
        Await.until("the agent has judged",
                () -> Cluster.settlementOf(client.get(xid), 1) != Settlement.SETTLEMENT_UNSPECIFIED);
        assertEquals(Settlement.DONE, Cluster.settlementOf(client.get(xid), 1));
    }

    @Test
    void unfitDatabaseStopsTheStart() throws Exception {
        try (DatabaseServer server = DatabaseServer.postgres("max_prepared_transactions=0")) {
            assertRefused("max_prepared_transactions = 100", "bank", server.xaDataSource());
        }
        assertRefused("UNKNOWN_RESOURCE", "bnak", SERVERS.get("bank").xaDataSource());
        assertRefused("UNKNOWN_RESOURCE", "orders", SERVERS.get("bank").xaDataSource());
        DatabaseServer maria = SERVERS.get("maria");
        maria.sql("CREATE USER clerk@localhost");
        maria.sql("GRANT SELECT, INSERT ON shop.account TO clerk@localhost");
        assertRefused("CREATE TABLE IF NOT EXISTS verdict_branches", "maria",
                new org.mariadb.jdbc.MariaDbDataSource(maria.jdbcUrl().replace("user=root", "user=clerk")));
    }

    @Test
    void nameOfAnotherDatabaseStopsTheStart() throws Exception {
        String remedy = "leads to another database than the resource";
        assertRefused(remedy, "maria", SERVERS.get("mysql").xaDataSource());
        assertRefused(remedy, "mysql", SERVERS.get("bank").xaDataSource());
        assertRefused(remedy, "bank", SERVERS.get("maria").xaDataSource());
        SERVERS.get("bank").sql("CREATE DATABASE other");
        PGXADataSource other = new PGXADataSource();
        other.setUrl(SERVERS.get("bank").jdbcUrl().replace("/postgres?", "/other?"));
        assertRefused(remedy + ": to \"other\"", "bank", other);
        assertRefused("bank is \"postgres\"", "bank", other);
        DatabaseServer maria = SERVERS.get("maria");
        maria.sql("CREATE DATABASE bare");
        assertRefused(remedy, "maria",
                new org.mariadb.jdbc.MariaDbDataSource(maria.jdbcUrl().replace("/shop?", "/bare?")));
        assertEquals(List.of(), maria.sql("SHOW TABLES FROM bare"));
    }

    @Test
    void agentWithAnotherRoleStopsTheStart(@TempDir Path folder) throws Exception {
        DatabaseServer bank = SERVERS.get("bank");
        bank.sql("CREATE ROLE agent LOGIN");
        Path dsn = Files.writeString(folder.resolve("dsn"), bank.dsn().replace("postgres@", "agent@"));
        String config = "resources.bank = 'postgres'\ndatabases.bank.dsn_file = '" + dsn + "'\n";
        try (TestCluster own = TestCluster.start(1, config);
                Verdict nodes = Verdict.builder().ignoreEnvironment().nodes(own.nodes()).build();
                VerdictTransactionManager other = VerdictTransactionManager.builder(nodes).build()) {
            String text = assertThrows(IllegalStateException.class,
                    VerdictDataSource.builder(other, "bank", bank.xaDataSource())::build).getMessage();
            assertTrue(text.contains("log in as the same role"), text);
        }
    }

    private static void assertRefused(String remedy, String name, XADataSource source) {
        String text = assertThrows(Exception.class, VerdictDataSource.builder(manager, name, source)::build)
                .getMessage();
        assertTrue(text.contains(remedy), text);
    }

    private static void send(String text) {
        try (JMSContext context = orders.createContext()) {
            context.createProducer().send(context.createQueue("q" + account), text);
        }
    }

    @Test
    void messagesCommitAndRollBackWithTheDatabase() throws Exception {
        UUID xid = begin();
        add("bank", 1);
        send("first");
        send("second");
        manager.commit();
        awaitCommitted(xid);
        begin();
        add("bank", 1);
        send("never");
        try (JMSContext context = orders.createContext()) {
            assertEquals("first",
                    context.createConsumer(context.createQueue("q" + account)).receive(60_000).getBody(String.class));
        }
        manager.rollback();
        send("alone");
        assertEquals(Set.of("first", "second", "alone"), Set.copyOf(artemis.drain("q" + account)));
        assertBalance(101, "bank");
    }

    @Test
    void timeoutStopsMessages() throws Exception {
        manager.setTransactionTimeout(1);
        begin();
        try (jakarta.jms.Connection connection = orders.createConnection()) {
            Session session = connection.createSession();
            MessageProducer producer = session.createProducer(session.createQueue("q" + account));
            jakarta.jms.Message message = session.createTextMessage("late");
            producer.send(message);
            Await.until("it is rolled back", () -> manager.getStatus() == Status.STATUS_ROLLEDBACK);
            assertThrows(JMSException.class, () -> producer.send(message));
            assertThrows(JMSException.class, connection::createSession);
            manager.rollback();
        }
        send("next");
        assertEquals(List.of("next"), artemis.drain("q" + account));
    }

    @Test
    void messageIsRecoveredAfterTheBrokerCrashed() throws Exception {
        UUID xid = begin();
        add("bank", 1);
        send("durable");
        during("prepare", artemis::kill);
        manager.commit();
        artemis.start();
        awaitCommitted(xid);
        send("next");
        assertEquals(List.of("durable", "next"), artemis.drain("q" + account));
        assertEquals(0, artemis.countPrepared());
    }
}
