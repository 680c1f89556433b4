package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import dev.verdict.jta.internal.Proxies;
import dev.verdict.servers.Await;
import dev.verdict.v1.Outcome;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Predicate;
import javax.sql.DataSource;
import javax.sql.XAConnection;
import javax.sql.XADataSource;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import org.apache.derby.jdbc.EmbeddedXADataSource;
import org.h2.jdbcx.JdbcDataSource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** H2 and Derby as resources of the kind xa. */
class OtherDatabasesTest extends ScriptedBase {
    @TempDir
    static Path folder;

    private DataSource plain;
    private DataSource pool;

    private void openH2() throws SQLException {
        JdbcDataSource source = new JdbcDataSource();
        source.setURL("jdbc:h2:" + folder.resolve(UUID.randomUUID().toString()));
        open(source);
    }

    /** The application's own commits of prepared branches get lost, so that recovery has to repeat them. */
    private <T extends DataSource & XADataSource> void open(T source) throws SQLException {
        Thread application = Thread.currentThread();
        Proxies.Interceptor losing = (method, arguments, call) -> {
            if (method.getName().equals("commit") && Thread.currentThread() == application) {
                throw new XAException(XAException.XAER_RMFAIL);
            }
            return call.proceed();
        };
        XADataSource lossy = Proxies.wrap(source,
                wrapping(XAConnection.class, wrapping(XAResource.class, losing)), XADataSource.class);
        plain = source;
        sql(plain, "CREATE TABLE item (id int PRIMARY KEY, price int)");
        pool = VerdictDataSource.builder(manager, "c", lossy).identity("one").build();
    }

    static Proxies.Interceptor wrapping(Class<?> type, Proxies.Interceptor inner) {
        return (method, arguments, call) ->
                method.getReturnType() == type ? Proxies.wrap(call.proceed(), inner, type) : call.proceed();
    }

    private static int sql(DataSource source, String text) throws SQLException {
        try (Connection connection = source.getConnection(); Statement statement = connection.createStatement()) {
            return statement.execute(text) && statement.getResultSet().next() ? statement.getResultSet().getInt(1) : -1;
        }
    }

    private void commitThroughRecovery(int row) throws Exception {
        UUID xid = begin(first);
        sql(pool, "INSERT INTO item VALUES (" + row + ", 0)");
        assertEquals("returns", commit());
        awaitEnded(xid, Outcome.COMMITTED);
        assertEquals(row, sql(plain, "SELECT COUNT(*) FROM item"));
    }

    @Test
    void branchIsFoundAfterDerbyHasRestarted() throws Exception {
        System.setProperty("derby.stream.error.file", folder.resolve("derby.log").toString());
        System.setProperty("derby.locks.waitTimeout", "1");
        EmbeddedXADataSource source = new EmbeddedXADataSource();
        source.setDatabaseName(folder.resolve("derby").toString());
        source.setCreateDatabase("create");
        open(source);
        commitThroughRecovery(1);
        String shutdown = "jdbc:derby:" + source.getDatabaseName() + ";shutdown=true";
        assertThrows(SQLException.class, () -> DriverManager.getConnection(shutdown));
        commitThroughRecovery(2);
    }

    @Test
    void connectionToH2StaysOpenWhileItsBranchIsPrepared() throws Exception {
        openH2();
        commitThroughRecovery(1);
        Await.until("it is closed", () -> manager.cluster.retries.size() == 0);
        commitThroughRecovery(2);
    }

    @Test
    void whatWouldEndTheBranchInH2IsRefused() throws Exception {
        openH2();
        begin(first);
        sql(pool, "INSERT INTO item VALUES (1, 0)");
        for (String text : List.of("COMMIT", "rollback", "SELECT 1; /* a */ CREATE TABLE b ()", "SET MODE MySQL")) {
            assertEquals("2D000", assertThrows(SQLException.class, () -> sql(pool, text)).getSQLState(), text);
        }
        assertThrows(SQLException.class,
                () -> pool.getConnection().setTransactionIsolation(Connection.TRANSACTION_SERIALIZABLE));
        sql(pool, "SET @a = '; COMMIT'; SET SCHEMA PUBLIC; SET LOCK_TIMEOUT 9; SET QUERY_TIMEOUT 0; SAVEPOINT s;"
                + "SET TIME ZONE 'UTC'; ROLLBACK TO SAVEPOINT s;"
                + "CREATE LOCAL TEMPORARY TABLE t (a int) TRANSACTIONAL");
        assertEquals(1, sql(pool, "SELECT COUNT(*) FROM item"));
        manager.rollback();
        assertEquals(0, sql(plain, "SELECT COUNT(*) FROM item"));
    }

    @Test
    void closeWaitsForConnectionsThatThePoolHasDiscarded() throws Exception {
        JdbcDataSource source = new JdbcDataSource();
        source.setURL("jdbc:h2:mem:" + UUID.randomUUID());
        AtomicInteger open = new AtomicInteger();
        Proxies.Interceptor closingSlowly = (method, arguments, call) -> {
            if (method.getName().equals("close")) {
                Thread.sleep(100);
                open.decrementAndGet();
            }
            return call.proceed();
        };
        XADataSource slow = Proxies.wrap(source, (method, arguments, call) -> {
            if (method.getReturnType() != XAConnection.class) {
                return call.proceed();
            }
            Object connection = Proxies.wrap(call.proceed(), closingSlowly, XAConnection.class);
            open.incrementAndGet();
            return connection;
        }, XADataSource.class);
        pool = VerdictDataSource.builder(manager, "c", slow).identity("one").build();
        List<Connection> connections = List.of(pool.getConnection(), pool.getConnection(), pool.getConnection());
        source.getConnection().createStatement().execute("SHUTDOWN");
        for (Connection connection : connections) {
            connection.close();
        }
        manager.close();
        assertEquals(0, open.get());
    }

    @Test
    void ignoredRollbackByTheDatabasePreventsTheCommit() throws Exception {
        openH2();
        sql(plain, "INSERT INTO item VALUES (1, 0)");
        begin(first);
        manager.configureConnections(Connection.TRANSACTION_SERIALIZABLE, false);
        sql(pool, "INSERT INTO item VALUES (2, 0)");
        sql(plain, "UPDATE item SET price = 5 WHERE id = 1");
        assertEquals("40001", assertThrows(SQLException.class, () -> sql(pool, "DELETE FROM item")).getSQLState());
        assertEquals("RollbackException", commit());
        assertCalls("start fail rollback", a);
    }

    @Test
    void h2KeepsASchemaForEachOwnConnection() throws Exception {
        openH2();
        sql(plain, "CREATE SCHEMA red");
        manager.begin();
        manager.synchronizationRegistry().putResource(DataSource.class, (Predicate<DataSource>) source -> true);
        try (Connection first = pool.getConnection(); Connection second = pool.getConnection()) {
            first.setSchema("RED");
            assertEquals("PUBLIC", second.getSchema());
            assertEquals("RED", first.getSchema());
        } finally {
            manager.rollback();
        }
    }
}
