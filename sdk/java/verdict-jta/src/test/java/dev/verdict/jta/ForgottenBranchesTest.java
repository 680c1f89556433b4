package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.mysql.cj.jdbc.MysqlXADataSource;
import dev.verdict.servers.Await;
import dev.verdict.servers.DatabaseServer;
import io.agroal.api.AgroalDataSource;
import jakarta.transaction.RollbackException;
import jakarta.transaction.Status;
import jakarta.transaction.Synchronization;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import javax.sql.DataSource;
import javax.sql.XADataSource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.mariadb.jdbc.MariaDbDataSource;

/** What a called service keeps after its reply. Another thread is the service. */
class ForgottenBranchesTest extends ServersBase {
    private static OutgoingCall newCall() throws RollbackException {
        return OutgoingCall.begin(manager, "shop").orElseThrow();
    }

    private static String serve(OutgoingCall call, Scripted.Step work) throws Exception {
        return manager.workers.submit(() -> {
            IncomingCall incoming = IncomingCall.join(manager, name -> List.of(call.headers().get(name)));
            work.run();
            return incoming.prepare();
        }).get();
    }

    private static void call(Scripted.Step work) throws Exception {
        OutgoingCall call = newCall();
        call.end(serve(call, work));
    }

    private static long countInUse(DataSource pool) throws SQLException {
        return pool.unwrap(AgroalDataSource.class).getMetrics().activeCount();
    }

    /** The result has the outcome, and the balance that a listener sees. */
    private static void listen(String database, CompletableFuture<String> result) throws Exception {
        manager.getTransaction().registerSynchronization(new Synchronization() {
            @Override
            public void beforeCompletion() {
            }

            @Override
            public void afterCompletion(int status) {
                try {
                    result.complete(status + " " + SERVERS.get(database).balance(account));
                } catch (SQLException error) {
                    result.completeExceptionally(error);
                }
            }
        });
    }

    @ParameterizedTest
    @ValueSource(strings = {"bank", "maria", "mysql"})
    void theServiceKeepsNothingAndReusesItsConnection(String database) throws Exception {
        AgroalDataSource pool = POOLS.get(database).unwrap(AgroalDataSource.class);
        long closed = pool.getMetrics().flushCount();
        begin();
        call(() -> add(database, 5));
        assertEquals(0, countInUse(pool));
        assertEquals(1, manager.activeTransactions());
        manager.commit();
        assertBalance(105, database);
        add(database, 1);
        assertBalance(106, database);
        assertEquals(closed, pool.getMetrics().flushCount());
    }

    @ParameterizedTest
    @ValueSource(strings = {"bank", "maria", "mysql"})
    void aListenerNeedsNoConnectionAndLearnsWhetherItsCopyHasCounted(String database) throws Exception {
        CompletableFuture<String> lost = new CompletableFuture<>();
        CompletableFuture<String> answered = new CompletableFuture<>();
        begin();
        OutgoingCall call = newCall();
        serve(call, () -> {
            listen(database, lost);
            sql(database, "INSERT INTO account (id, balance) VALUES (" + -account + ", 0)");
        });
        call.end(serve(call, () -> {
            listen(database, answered);
            add(database, 5);
        }));
        assertEquals(0, countInUse(POOLS.get(database)));
        manager.commit();
        assertEquals(Status.STATUS_COMMITTED + " 105", answered.get());
        assertTrue(lost.get().startsWith(Status.STATUS_ROLLEDBACK + " "), lost.get());
        Await.until("the lost copy has ended", () -> SERVERS.get(database).countPrepared() == 0);
        assertEquals(List.of(), SERVERS.get(database).sql("SELECT id FROM account WHERE id = " + -account));
    }

    @Test
    void aServiceWithAnotherResourceSettlesAllItsBranches() throws Exception {
        begin();
        call(() -> {
            add("maria", 5);
            during("prepare", () -> { });
        });
        assertEquals(1, countInUse(POOLS.get("maria")));
        manager.commit();
        assertBalance(105, "maria");
        Await.until("the service has finished", () -> manager.activeTransactions() == 0);
    }

    /** PostgreSQL cannot prepare after a use of a temporary table. */
    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void aRefusalRollsBackABranchThatHasLeftItsSession(String database) throws Exception {
        begin();
        call(() -> {
            add(database, 5);
            sql("bank", "CREATE TEMPORARY TABLE scratch (id int)");
        });
        assertEquals(0, SERVERS.get(database).countPrepared());
        assertThrows(RollbackException.class, manager::commit);
        assertBalance(100, database);
    }

    /** Returns how many connections the service has kept after its reply. */
    private static long commitThrough(String database, XADataSource source) throws Exception {
        DataSource pool = VerdictDataSource.builder(manager, database, source).build();
        begin();
        call(() -> {
            try (Connection connection = pool.getConnection(); Statement statement = connection.createStatement()) {
                statement.execute(addition(5));
            }
        });
        long kept = countInUse(pool);
        manager.commit();
        assertBalance(105, database);
        Await.until("the service has finished", () -> manager.activeTransactions() == 0);
        return kept;
    }

    @Test
    void aUserWhoCannotUpdateItsRowKeepsItsConnection() throws Exception {
        DatabaseServer maria = SERVERS.get("maria");
        maria.sql("CREATE USER least@'127.0.0.1'");
        maria.sql("GRANT SELECT, UPDATE ON account TO least@'127.0.0.1'");
        maria.sql("GRANT SELECT, INSERT ON verdict_branches TO least@'127.0.0.1'");
        String url = maria.jdbcUrl().replaceFirst("user=\\w+", "user=least");
        assertNotEquals(maria.jdbcUrl(), url);
        assertEquals(1, commitThrough("maria", new MariaDbDataSource(url)));
        maria.sql("GRANT UPDATE (connection_id) ON verdict_branches TO least@'127.0.0.1'");
        nextAccount();
        assertEquals(0, commitThrough("maria", new MariaDbDataSource(url)));
    }

    @Test
    void mysqlsDriverWorksWithMariaDb() throws Exception {
        MysqlXADataSource source = new MysqlXADataSource();
        source.setUrl(SERVERS.get("maria").jdbcUrl().replace("jdbc:mariadb", "jdbc:mysql") + "&sslMode=DISABLED");
        assertEquals(0, commitThrough("maria", source));
    }

    @Test
    void aSessionThatKeepsItsBranchIsClosed() throws Exception {
        DatabaseServer mysql = SERVERS.get("mysql");
        MysqlXADataSource source = new MysqlXADataSource();
        source.setUrl(mysql.jdbcUrl() + "&sessionVariables=xa_detach_on_prepare=OFF");
        assertEquals(0, commitThrough("mysql", source));
    }
}
