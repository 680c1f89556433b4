package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.servers.Await;
import jakarta.transaction.HeuristicMixedException;
import jakarta.transaction.RollbackException;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.mariadb.jdbc.MariaDbDataSource;
import org.postgresql.jdbc.PgConnection;

/** The round trips that a branch leaves out, and what they would have guarded against. */
class ShortcutsTest extends ServersBase {
    private static final String MARK = "SELECT coalesce(current_setting('verdict.branch', true), '')";

    private final VerdictTransactionManager shared = manager;
    private final Map<String, DataSource> sharedPools = Map.copyOf(POOLS);

    @BeforeEach
    void openOneConnectionEach() throws SQLException {
        manager = VerdictTransactionManager.builder(client).build();
        for (String name : SERVERS.keySet()) {
            POOLS.put(name,
                    VerdictDataSource.builder(manager, name, SERVERS.get(name).xaDataSource()).maxSize(1).build());
        }
    }

    @AfterEach
    void closeThem() {
        manager.close();
        manager = shared;
        POOLS.putAll(sharedPools);
    }

    @Test
    void markIsSetOnlyBeforeTextThatCouldEndTheBranch() throws Exception {
        begin();
        POOLS.get("bank").getConnection().createStatement().executeBatch();
        add("bank", 5);
        assertEquals("", sql("bank", MARK));
        sql("bank", "SAVEPOINT own");
        sql("bank", "ROLLBACK TO own");
        assertTrue(sql("bank", MARK).startsWith("verdict:"));
        manager.commit();
        assertBalance(105, "bank");
    }

    @ParameterizedTest
    @ValueSource(strings = {"unwrap", "kept", "array"})
    void commitOnTheDriversConnectionIsReported(String route) throws Exception {
        Connection raw = null;
        if (route.equals("kept")) {
            try (Connection before = POOLS.get("bank").getConnection()) {
                raw = before.unwrap(PgConnection.class);
            }
        }
        begin();
        add("bank", 5);
        Connection handle = POOLS.get("bank").getConnection();
        if (route.equals("unwrap")) {
            raw = handle.unwrap(PgConnection.class);
        } else if (route.equals("array")) {
            ResultSet row = handle.createStatement().executeQuery("SELECT ARRAY[1]");
            row.next();
            raw = row.getArray(1).getResultSet().getStatement().getConnection();
        }
        raw.commit();
        raw.createStatement().execute(addition(1));
        assertThrows(HeuristicMixedException.class, manager::commit);
        assertBalance(105, "bank");
    }

    @Test
    void sessionThatWasLostBeforeItsOnlyCommitIsRolledBack() throws Exception {
        begin();
        add("bank", 5);
        SERVERS.get("bank").sql("SELECT pg_terminate_backend(" + sql("bank", "SELECT pg_backend_pid()") + ", 9000)");
        assertThrows(RollbackException.class, manager::commit);
    }

    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void autoCommitIsBackForWorkOutsideOfTransaction(String shop) throws Exception {
        for (int round = 1; round <= 2; round++) {
            begin();
            add(shop, 5);
            manager.commit();
            if (round == 2) {
                try (Connection unused = POOLS.get(shop).getConnection()) {
                    assertTrue(unused.getAutoCommit());
                }
            }
            add(shop, 1);
            assertBalance(100 + 6 * round, shop);
        }
    }

    @Test
    void transferSendsMariaDbThreeStatementsOfItsOwn() throws Exception {
        List<Integer> counts = new ArrayList<>();
        for (int round = 0; round < 2; round++) {
            begin();
            add("bank", 5);
            counts.add(Integer.valueOf(sql("maria",
                    "SELECT variable_value FROM information_schema.session_status WHERE variable_name = 'QUESTIONS'")));
            manager.commit();
        }
        assertEquals(3 + 1, counts.get(1) - counts.get(0));
    }

    @Test
    void namedBranchCommitsInOracleMode() throws Exception {
        sql("maria", "SET sql_mode = ORACLE");
        begin();
        add("bank", 5);
        add("maria", 5);
        assertEquals("1", sql("maria", "SELECT COUNT(*) FROM verdict_branches WHERE HEX(gtrid) LIKE '%"
                + manager.current().xid.toString().replace("-", "") + "'"));
        manager.commit();
        assertBalance(105, "maria");
    }

    /** The driver repeats the branch's statements in a new session, up to the name, which the server refuses there. */
    @ParameterizedTest
    @CsvSource({"bank, maria, true", "bank, maria, false", "maria, bank, true", "maria, bank, false"})
    void namedBranchDoesNotCommitAfterAReconnect(String first, String second, boolean goesOn) throws Exception {
        String url = SERVERS.get("maria").jdbcUrl().replace("://", ":sequential://") + "&transactionReplay=true";
        manager.close();
        manager = VerdictTransactionManager.builder(client).build();
        POOLS.put("bank", VerdictDataSource.builder(manager, "bank", SERVERS.get("bank").xaDataSource()).build());
        POOLS.put("maria", VerdictDataSource.builder(manager, "maria", new MariaDbDataSource(url)).build());
        begin();
        add(first, 5);
        add(second, 5);
        String session = sql("maria", "SELECT CONNECTION_ID()");
        SERVERS.get("maria").sql("KILL " + session);
        Await.until("the session has ended", () -> SERVERS.get("maria")
                .sql("SELECT 1 FROM information_schema.processlist WHERE id = " + session).isEmpty());
        if (goesOn) {
            assertThrows(SQLException.class, () -> add("maria", 1));
        }
        assertThrows(RollbackException.class, manager::commit);
        assertBalance(100, "bank");
        assertBalance(100, "maria");
    }

    @Test
    void branchThatProvesReadOnlyAtItsPrepareKeepsItsLocks() throws Exception {
        sql("maria", "SET SESSION TRANSACTION READ ONLY");
        begin();
        sql("maria", "SELECT 1 FROM account WHERE id = " + account + " LOCK IN SHARE MODE");
        add("bank", 5);
        List<Boolean> isUnlocked = new ArrayList<>();
        during("prepare", () -> isUnlocked.add(SERVERS.get("maria").isUnlocked(account)));
        manager.commit();
        isUnlocked.add(SERVERS.get("maria").isUnlocked(account));
        assertEquals(List.of(false, true), isUnlocked);
        assertBalance(105, "bank");
    }
}
