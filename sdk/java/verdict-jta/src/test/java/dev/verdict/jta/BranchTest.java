package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.Verdict;
import dev.verdict.servers.DatabaseServer;
import dev.verdict.testing.TestCluster;
import jakarta.jms.JMSContext;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.TransactionInProgressException;
import jakarta.jms.TransactionInProgressRuntimeException;
import jakarta.transaction.HeuristicMixedException;
import jakarta.transaction.RollbackException;
import jakarta.transaction.Status;
import jakarta.transaction.Transaction;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.List;
import java.util.Set;
import javax.sql.DataSource;
import javax.sql.XADataSource;
import javax.transaction.xa.XAException;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.postgresql.PGConnection;
import org.postgresql.core.BaseConnection;
import org.postgresql.xa.PGXADataSource;

/** A branch behaves like the driver's own transaction. */
class BranchTest extends ServersBase {
    private static final String SETTINGS =
            "SELECT current_setting('transaction_isolation') || ' ' || current_setting('transaction_read_only')";

    private static DatabaseServer bank() {
        return SERVERS.get("bank");
    }

    private static Connection connect(String database) throws SQLException {
        return POOLS.get(database).getConnection();
    }

    private static void refuse() throws XAException {
        throw new XAException(XAException.XA_RBROLLBACK);
    }

    @Test
    void foreignWriteCommitsOnlyAlone() throws Exception {
        bank().sql("CREATE EXTENSION postgres_fdw; CREATE TABLE near (id int); "
                + "CREATE SERVER own FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '127.0.0.1', port '"
                + bank().sql("SHOW port").get(0) + "'); CREATE USER MAPPING FOR PUBLIC SERVER own; "
                + "CREATE FOREIGN TABLE far (id int) SERVER own OPTIONS (table_name 'near')");
        begin();
        sql("bank", "INSERT INTO far VALUES (1)");
        add("maria", 5);
        assertTrue(assertThrows(RollbackException.class, manager::commit).getMessage().contains("cannot PREPARE"));
        begin();
        sql("bank", "SELECT * FROM far");
        add("maria", 7);
        manager.commit();
        begin();
        sql("bank", "INSERT INTO far VALUES (2)");
        manager.commit();
        assertEquals(List.of("2"), bank().sql("SELECT id FROM near"));
        assertBalance(107, "maria");
    }

    @ParameterizedTest
    @CsvSource({"onePhase, true", "onePhase, false", "prepare, true", "prepare, false"})
    void branchThatOnlyReadsEndsWithTheOutcome(String call, boolean commits) throws Exception {
        String isFree = "SELECT pg_try_advisory_xact_lock(7)";
        try (Connection listener = DriverManager.getConnection(bank().jdbcUrl())) {
            listener.createStatement().execute("LISTEN paid");
            begin();
            sql("bank", "SELECT pg_advisory_xact_lock(7), pg_notify('paid', '')");
            if (call.equals("prepare")) {
                add("maria", 5);
            }
            List<String> wasFree = new ArrayList<>();
            during(call, () -> {
                wasFree.addAll(bank().sql(isFree));
                if (!commits) {
                    refuse();
                }
            });
            if (commits) {
                manager.commit();
            } else {
                assertThrows(RollbackException.class, manager::commit);
            }
            assertEquals(List.of("f"), wasFree);
            assertEquals(List.of("t"), bank().sql(isFree));
            bank().sql("NOTIFY paid, 'last'");
            List<String> received = new ArrayList<>();
            while (!received.contains("last")) {
                Arrays.stream(listener.unwrap(PGConnection.class).getNotifications(0))
                        .forEach(each -> received.add(each.getParameter()));
            }
            assertEquals(commits ? List.of("", "last") : List.of("last"), received);
        }
    }

    @Test
    void branchThatOnlyReadsRollsBackIfTheOutcomeIsUnknown() throws Exception {
        begin();
        String number = sql("bank", "SELECT pg_backend_pid() FROM set_config('application_name', 'kept', false)");
        during("onePhase", () -> {
            throw new XAException(XAException.XAER_RMFAIL);
        });
        assertThrows(OutcomeUnknownException.class, manager::commit);
        assertEquals(List.of("idle"), bank().sql(
                "SELECT state FROM pg_stat_activity WHERE application_name <> 'kept' AND pid = " + number));
    }

    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void readOnlyBranchOfMysqlKeepsItsLocks(String shop) throws Exception {
        begin();
        connect(shop).setReadOnly(true);
        sql(shop, "SELECT 1 FROM account WHERE id = " + account + " LOCK IN SHARE MODE");
        add("bank", 5);
        during("prepare", () -> {
            assertEquals(0, SERVERS.get(shop).countPrepared());
            assertFalse(SERVERS.get(shop).isUnlocked(account));
        });
        manager.commit();
        assertTrue(SERVERS.get(shop).isUnlocked(account));
        assertBalance(105, "bank");
    }

    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void flagAfterWriteDoesNotMakeBranchReadOnly(String shop) throws Exception {
        begin();
        add(shop, 5);
        connect(shop).setReadOnly(true);
        during("onePhase", () -> {
            throw new AssertionError("the branch that wrote was not prepared");
        });
        boolean hasCommitted = true;
        try {
            manager.commit();
        } catch (RollbackException refused) {
            hasCommitted = false;
        }
        assertBalance(hasCommitted ? 105 : 100, shop);
    }

    @ParameterizedTest
    @ValueSource(strings = {"bank", "maria", "mysql"})
    void poolRollsBackWhatWasLeftOpen(String database) throws Exception {
        try (Connection connection = connect(database)) {
            connection.setAutoCommit(false);
            connection.createStatement().execute(addition(-30));
        }
        assertTrue(SERVERS.get(database).isUnlocked(account));
        try (Connection connection = connect(database)) {
            connection.createStatement().execute("START TRANSACTION");
            connection.createStatement().execute(addition(-20));
        }
        assertTrue(SERVERS.get(database).isUnlocked(account));
        add(database, 1);
        assertBalance(101, database);
    }

    @ParameterizedTest
    @ValueSource(strings = {"bank", "maria", "mysql"})
    void isolationLevelHoldsInTheBranchOnly(String database) throws Exception {
        String read = "SELECT balance FROM account WHERE id = " + account;
        boolean isRepeatableByDefault = !database.equals("bank");
        for (String way : List.of("connection", "default", "transaction", "default")) {
            int other = isRepeatableByDefault
                    ? Connection.TRANSACTION_READ_COMMITTED : Connection.TRANSACTION_REPEATABLE_READ;
            begin();
            if (way.equals("transaction")) {
                manager.configureConnections(other, false);
            } else if (way.equals("connection")) {
                connect(database).setTransactionIsolation(other);
            }
            String before = sql(database, read);
            if (!way.equals("default")) {
                // As a library does with each handle.
                connect(database).setTransactionIsolation(other);
            }
            SERVERS.get(database).sql(addition(1));
            assertEquals(isRepeatableByDefault == way.equals("default"), before.equals(sql(database, read)), way);
            assertThrows(IllegalStateException.class, () -> manager.configureConnections(other, false));
            manager.commit();
        }
    }

    @ParameterizedTest
    @ValueSource(strings = {"bank", "maria", "mysql"})
    void readOnlyFlagHoldsInTheBranchOnly(String database) throws Exception {
        begin();
        connect(database).setReadOnly(true);
        assertThrows(SQLException.class, () -> add(database, 5));
        manager.rollback();
        add(database, 1);
        assertBalance(101, database);
    }

    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void readOnlyFlagHoldsIfTheDriverDoesNotSendIt(String shop) throws Exception {
        XADataSource source = SERVERS.get(shop).xaDataSource();
        source.getClass().getMethod("setUrl", String.class)
                .invoke(source, SERVERS.get(shop).jdbcUrl() + "&readOnlyPropagatesToServer=false");
        DataSource pool = VerdictDataSource.builder(manager, shop, source).maxSize(1).build();
        // MySQL's driver refuses an UPDATE itself.
        String write = shop.equals("maria") ? addition(50) : "SELECT * FROM account FOR UPDATE";
        for (boolean isAlone : List.of(true, false)) {
            begin();
            if (!isAlone) {
                add("bank", 1);
            }
            Connection connection = pool.getConnection();
            connection.setReadOnly(true);
            assertEquals("25006",
                    assertThrows(SQLException.class, () -> connection.createStatement().execute(write)).getSQLState());
            manager.commit();
            begin();
            pool.getConnection().createStatement().execute(addition(1));
            manager.commit();
        }
        assertBalance(102, shop);
        assertBalance(101, "bank");
    }

    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void nextUserHasAutoCommitAfterStatementTurnedItOff(String shop) throws Exception {
        DataSource pool = VerdictDataSource.builder(manager, shop, SERVERS.get(shop).xaDataSource()).maxSize(1).build();
        try (Connection connection = pool.getConnection()) {
            connection.createStatement().execute("SET autocommit = 0");
            connection.createStatement().execute(addition(50));
        }
        try (Connection connection = pool.getConnection()) {
            connection.createStatement().execute(addition(1));
        }
        assertBalance(101, shop);
    }

    @ParameterizedTest
    @ValueSource(strings = {"bank", "maria", "mysql"})
    void nextUserDoesNotInheritSchemaOrCatalog(String database) throws Exception {
        SERVERS.get(database).sql("CREATE SCHEMA tenant");
        DataSource pool =
                VerdictDataSource.builder(manager, database, SERVERS.get(database).xaDataSource()).maxSize(1).build();
        String query = database.equals("bank") ? "SELECT current_setting('search_path') || pg_backend_pid()"
                : "SELECT CONCAT(DATABASE(), CONNECTION_ID())";
        String before = read(pool.getConnection(), query);
        for (boolean isBranch : List.of(false, true)) {
            if (isBranch) {
                begin();
                add(database.equals("bank") ? "maria" : "bank", 1);
            }
            Connection connection = pool.getConnection();
            connection.createStatement().execute(addition(1));
            connection.setSchema("tenant");
            connection.setCatalog("tenant");
            assertTrue(read(connection, query).startsWith("tenant"));
            if (isBranch) {
                manager.commit();
            }
            assertEquals(before, read(pool.getConnection(), query));
        }
        assertBalance(102, database);
    }

    /** Closes the connection. */
    private static String read(Connection connection, String query) throws SQLException {
        try (connection; ResultSet row = connection.createStatement().executeQuery(query)) {
            assertTrue(row.next());
            return row.getString(1);
        }
    }

    @Test
    void poolHasAnIsolationLevelAndSetTransactionOverridesIt() throws Exception {
        DataSource strict = VerdictDataSource.builder(manager, "bank", bank().xaDataSource())
                .isolation(Connection.TRANSACTION_SERIALIZABLE).maxSize(1).build();
        for (String first : List.of("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY", "SELECT 1")) {
            begin();
            Statement statement = strict.getConnection().createStatement();
            statement.execute(first);
            ResultSet row = statement.executeQuery(SETTINGS);
            assertTrue(row.next());
            assertEquals(first.startsWith("SET") ? "repeatable read on" : "serializable off", row.getString(1));
            manager.commit();
        }
    }

    @ParameterizedTest
    @ValueSource(strings = {"bank", "maria", "mysql"})
    void savepointsWork(String database) throws Exception {
        begin();
        Connection connection = connect(database);
        Savepoint kept = connection.setSavepoint();
        add(database, 1);
        connection.releaseSavepoint(kept);
        Savepoint undone = connection.setSavepoint("it's \"odd`");
        add(database, 20);
        connection.rollback(undone);
        during("prepare", () -> { });
        manager.commit();
        assertBalance(101, database);
    }

    @ParameterizedTest
    @CsvSource({"bank, commit, true", "mysql, commit, true", "maria, autoCommit, true", "bank, rollback, false",
        "mysql, statement, false"})
    void onlyIgnoredRollbackPreventsTheCommit(String database, String call, boolean commits) throws Exception {
        begin();
        add(database, 5);
        Connection connection = connect(database);
        SQLException error = assertThrows(SQLException.class, () -> {
            switch (call) {
                case "commit" -> connection.commit();
                case "rollback" -> connection.rollback();
                case "autoCommit" -> connection.setAutoCommit(true);
                default -> connection.createStatement().getConnection().rollback();
            }
        });
        assertTrue(error.getMessage().contains("must not end the transaction"), error.getMessage());
        assertBalance(100, database);
        if (commits) {
            add(database, 1);
            manager.commit();
        } else {
            assertThrows(RollbackException.class, manager::commit);
        }
        assertBalance(commits ? 106 : 100, database);
    }

    @ParameterizedTest
    @ValueSource(strings = {"bank", "maria", "mysql"})
    void everyRouteToTheConnectionRefusesAnEnd(String database) throws Exception {
        for (String route : List.of("rows", "keys", "metadata", "tables", "unwrap", "statement", "unwrapped rows")) {
            begin();
            add(database, 5);
            Connection connection = connect(database);
            Statement statement = connection.createStatement();
            Connection reached = switch (route) {
                case "rows" -> connection.prepareStatement("SELECT 1").executeQuery().getStatement().getConnection();
                case "keys" -> {
                    statement.executeUpdate(addition(1), Statement.RETURN_GENERATED_KEYS);
                    Statement owner = statement.getGeneratedKeys().getStatement();
                    assertSame(statement, owner);
                    yield owner.getConnection();
                }
                case "metadata" -> connection.getMetaData().getConnection();
                case "tables" -> {
                    Statement own = connection.getMetaData().getTables(null, null, "account", null).getStatement();
                    // JDBC lets a driver return none.
                    assertTrue(own != null || !database.equals("bank"));
                    yield own == null ? connection : own.getConnection();
                }
                case "unwrap" -> connection.unwrap(Connection.class);
                case "statement" -> statement.unwrap(Statement.class).getConnection();
                default -> statement.executeQuery("SELECT 1").unwrap(ResultSet.class).getStatement().getConnection();
            };
            String text = assertThrows(SQLException.class, reached::commit, route).getMessage();
            assertTrue(text.contains("must not end the transaction"), route + ": " + text);
            assertEquals(Status.STATUS_ACTIVE, manager.getStatus(), route);
            assertThrows(SQLException.class, reached::rollback, route);
            assertThrows(RollbackException.class, manager::commit, route);
        }
        assertBalance(100, database);
    }

    @Test
    void unwrappedConnectionKeepsTheInterfacesOfItsDriver() throws Exception {
        begin();
        PGConnection driver = (PGConnection) connect("bank").unwrap(Connection.class);
        assertEquals(sql("bank", "SELECT pg_backend_pid()"), Integer.toString(driver.getBackendPID()));
        sql("bank", "DECLARE one CURSOR FOR SELECT 1");
        ResultSet row = connect("bank").createStatement().executeQuery("SELECT 'one'::refcursor");
        assertTrue(row.next());
        assertThrows(SQLException.class, ((ResultSet) row.getObject(1)).getStatement().getConnection()::rollback);
        assertThrows(RollbackException.class, manager::commit);
    }

    @ParameterizedTest
    @CsvSource({"session, commit", "session, rollback", "context, commit", "context, rollback"})
    void onlyIgnoredRollbackOfJmsSessionPreventsTheCommit(String api, String call) throws Exception {
        boolean commits = call.equals("commit");
        for (boolean isStray : List.of(true, false)) {
            begin();
            add("bank", 5);
            try (jakarta.jms.Connection connection = orders.createConnection();
                    JMSContext context = orders.createContext()) {
                Session session = connection.createSession();
                Queue queue = session.createQueue("q" + account);
                session.createProducer(queue).send(session.createTextMessage("session " + isStray));
                context.createProducer().send(queue, "context " + isStray);
                if (isStray && api.equals("session")) {
                    assertThrows(TransactionInProgressException.class, commits ? session::commit : session::rollback);
                } else if (isStray) {
                    assertThrows(TransactionInProgressRuntimeException.class,
                            commits ? context::commit : context::rollback);
                }
            }
            if (isStray && !commits) {
                assertThrows(RollbackException.class, manager::commit);
            } else {
                manager.commit();
            }
        }
        assertEquals(commits ? Set.of("session true", "context true", "session false", "context false")
                : Set.of("session false", "context false"), Set.copyOf(artemis.drain("q" + account)));
        assertBalance(commits ? 110 : 105, "bank");
    }

    @ParameterizedTest
    @ValueSource(strings = {"COMMIT", "COMMIT AND CHAIN", "/* ; */ END", "ROLLBACK"})
    void endAsStatementIsRefused(String text) throws Exception {
        for (String way : List.of("plain", "prepared", "batch")) {
            begin();
            add("maria", 5);
            add("bank", 5);
            Statement batch = connect("bank").createStatement();
            batch.addBatch(text);
            SQLException error = assertThrows(SQLException.class, switch (way) {
                case "plain" -> () -> sql("bank", text);
                case "prepared" -> connect("bank").prepareStatement(text)::execute;
                default -> batch::executeBatch;
            });
            assertEquals("2D000", error.getSQLState());
            assertThrows(RollbackException.class, manager::commit);
        }
        assertBalance(100, "bank");
        assertBalance(100, "maria");
    }

    @Test
    void textThatOnlyLooksLikeCommitDoesNoHarm() throws Exception {
        begin();
        add("bank", 5);
        sql("bank", "CREATE FUNCTION one() RETURNS int BEGIN ATOMIC SELECT 1; END");
        manager.commit();
        begin();
        add("bank", 50);
        assertThrows(SQLException.class, () -> sql("bank", "SELECT 1 / 0; COMMIT"));
        assertThrows(RollbackException.class, manager::commit);
        assertBalance(105, "bank");
    }

    @Test
    void commitOfTheDriverIsNeverReportedAsRollback() throws Exception {
        for (boolean commits : List.of(true, false)) {
            begin();
            add("maria", 5);
            add("bank", 5);
            connect("bank").unwrap(BaseConnection.class).execSQLUpdate("COMMIT");
            Transaction transaction = manager.getTransaction();
            Exception error = commits ? assertThrows(HeuristicMixedException.class, manager::commit)
                    : assertThrows(IllegalStateException.class, manager::rollback);
            assertTrue(error.getMessage().contains("may be committed"), error.getMessage());
            assertEquals(Status.STATUS_UNKNOWN, transaction.getStatus());
        }
        assertBalance(110, "bank");
        assertBalance(100, "maria");
    }

    @Test
    void guardStopsCommitOfTheDriver() throws Exception {
        DataSource guarded = VerdictDataSource.builder(manager, "bank", bank().xaDataSource()).guardCommit(true)
                .maxSize(1).build();
        begin();
        Statement statement = guarded.getConnection().createStatement();
        statement.execute(addition(50));
        BaseConnection driver = statement.getConnection().unwrap(BaseConnection.class);
        assertThrows(SQLException.class, () -> driver.execSQLUpdate("COMMIT"));
        assertThrows(Exception.class, manager::commit);
        for (boolean isAlone : List.of(true, false)) {
            begin();
            guarded.getConnection().createStatement().execute(addition(1));
            if (!isAlone) {
                add("maria", 1);
            }
            manager.commit();
        }
        assertBalance(102, "bank");
    }

    @Test
    void roleOfTheSessionDoesNotDelayTheCommit() throws Exception {
        bank().sql("CREATE ROLE teller");
        DataSource pool = VerdictDataSource.builder(manager, "bank", bank().xaDataSource()).maxSize(1).build();
        begin();
        pool.getConnection().createStatement().execute(addition(5) + "; SET ROLE teller");
        add("maria", 5);
        manager.commit();
        assertBalance(105, "bank");
        try (Connection next = pool.getConnection()) {
            ResultSet row = next.createStatement().executeQuery("SELECT current_user");
            assertTrue(row.next());
            assertEquals("teller", row.getString(1));
        }
    }

    @Test
    void laterConnectionToAnotherDatabaseIsRefusedBeforePrepare() throws Exception {
        bank().sql("CREATE DATABASE moved");
        PGXADataSource source = (PGXADataSource) bank().xaDataSource();
        DataSource pool = VerdictDataSource.builder(manager, "bank", source).maxSize(1).build();
        source.setDatabaseName("moved");
        begin();
        add("maria", 5);
        pool.getConnection().createStatement().execute("CREATE TABLE stray (id int)");
        String text = assertThrows(RollbackException.class, manager::commit).getMessage();
        assertTrue(text.contains("\"moved\"") && text.contains("\"postgres\""), text);
        source.setDatabaseName("postgres");
        begin();
        add("maria", 1);
        pool.getConnection().createStatement().execute(addition(1));
        manager.commit();
        assertBalance(101, "maria");
    }

    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void startDuringAnOutageLeavesTheTableToTheFirstPrepare(String shop, @TempDir Path folder) throws Exception {
        DatabaseServer server = SERVERS.get(shop);
        server.sql("CREATE DATABASE outage");
        server.sql("CREATE TABLE outage.item (id int)");
        XADataSource source = server.xaDataSource();
        source.getClass().getMethod("setUrl", String.class).invoke(source,
                server.jdbcUrl().replace("/shop", "/outage"));
        // An agent that can log in would create the table itself.
        Path dsn = Files.writeString(folder.resolve("dsn"), server.dsn().replace("root@", "nobody:wrong@"));
        String config = "resources.late = \"mysql\"\ndatabases.late = { dsn_file = \"" + dsn + "\" }\n";
        try (TestCluster own = TestCluster.start(1, config + bank().nodeConfig("bank"));
                Verdict nodes = Verdict.builder().ignoreEnvironment().nodes(own.nodes()).build();
                VerdictTransactionManager late = VerdictTransactionManager.builder(nodes)
                        .clusterId(HexFormat.of().formatHex(nodes.clusterId())).build()) {
            own.kill(1);
            DataSource pool = VerdictDataSource.builder(late, "late", source).build();
            DataSource other = VerdictDataSource.builder(late, "bank", bank().xaDataSource()).build();
            late.begin();
            pool.getConnection().createStatement().execute("INSERT INTO item VALUES (1)");
            late.commit();
            assertEquals(List.of("item"), server.sql("SHOW TABLES FROM outage"));
            own.restart(1);
            late.begin();
            // The snapshot is older than the table.
            pool.getConnection().createStatement().execute("SELECT * FROM item");
            pool.getConnection().createStatement().execute("INSERT INTO item VALUES (2)");
            other.getConnection().createStatement().execute(addition(2));
            late.commit();
        }
        assertEquals(List.of("1", "2"), server.sql("SELECT id FROM outage.item ORDER BY id"));
        assertEquals(List.of("1"), server.sql("SELECT count(*) FROM outage.verdict_branches"));
        assertBalance(102, "bank");
    }

    @Test
    void branchThatWasRolledBackByHandIsReported() throws Exception {
        begin();
        add("bank", 5);
        add("maria", 5);
        during("prepare",
                () -> bank().sql("ROLLBACK PREPARED '" + bank().sql("SELECT gid FROM pg_prepared_xacts").get(0) + "'"));
        assertThrows(HeuristicMixedException.class, manager::commit);
    }
}
