package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import jakarta.transaction.RollbackException;
import java.sql.CallableStatement;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Stored procedures in the branches of MariaDB and MySQL. */
class ProceduresTest extends ServersBase {
    private static void call(String database, String text) throws SQLException {
        try (Connection connection = POOLS.get(database).getConnection();
                CallableStatement statement = connection.prepareCall(text)) {
            statement.execute();
        }
    }

    private static void assertRefused() {
        String text = assertThrows(RollbackException.class, manager::commit).getMessage();
        assertTrue(text.contains("run ROLLBACK"), text);
    }

    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void workThatAProcedureHasGivenUpDoesNotCommit(String database) throws Exception {
        SERVERS.get(database).sql("CREATE PROCEDURE pay(fails bool) BEGIN DECLARE CONTINUE HANDLER FOR SQLEXCEPTION "
                + "BEGIN END; " + addition(1) + "; SAVEPOINT paid; ROLLBACK TO paid; "
                + "IF fails THEN ROLLBACK; END IF; END");
        for (String further : List.of(database, "bank")) {
            begin();
            call(database, "{call pay(true)}");
            add(further, 0);
            assertRefused();
            begin();
            call(database, "{call pay(false)}");
            manager.commit();
        }
        for (int changed : new int[] {1, 0, 0}) {
            try (Connection local = POOLS.get(database).getConnection()) {
                local.setAutoCommit(false);
                local.createStatement().execute(addition(9));
                local.rollback();
            }
            begin();
            add(database, 1);
            sql(database, "CALL pay(ROW_COUNT() = " + changed + ")");
            if (changed == 1) {
                assertRefused();
            } else {
                manager.commit();
            }
        }
        begin();
        try (Connection connection = POOLS.get(database).getConnection()) {
            String driver =
                    database.equals("maria") ? "org.mariadb.jdbc.Connection" : "com.mysql.cj.jdbc.JdbcConnection";
            ((Connection) connection.unwrap(Class.forName(driver))).createStatement().execute("CALL pay(true)");
        }
        assertRefused();
        assertBalance(106, database);
    }

    @ParameterizedTest
    @ValueSource(strings = {"IF TRUE THEN %s; END IF", "REPEAT %s; UNTIL TRUE END REPEAT",
        "FOR n IN 1..1 DO %s; END FOR", "IF ROW_COUNT() < 9 THEN %s; END IF",
        "SET STATEMENT max_statement_time = 9 FOR EXECUTE IMMEDIATE 'IF 1 THEN %s; END IF'"})
    void workThatACompoundStatementHasGivenUpDoesNotCommit(String form) throws Exception {
        begin();
        sql("maria", form.formatted(
                "BEGIN DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END; " + addition(1) + "; ROLLBACK; END"));
        assertRefused();
        assertBalance(100, "maria");
    }

    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void aProcedureReadsTheRowCountOfItsCaller(String database) throws Exception {
        SERVERS.get(database).sql("CREATE PROCEDURE show_count() SELECT ROW_COUNT()");
        begin();
        add(database, 1);
        assertEquals("1", sql(database, "CALL show_count()"));
        manager.commit();
    }

    @Test
    void aBlockInOracleModeNeedsNoCall() throws Exception {
        SERVERS.get("maria").sql("CREATE PROCEDURE undone() BEGIN DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END; "
                + addition(1) + "; ROLLBACK; END");
        begin();
        sql("maria", "SET sql_mode = ORACLE");
        sql("maria", "BEGIN undone; END");
        sql("maria", "SET sql_mode = DEFAULT");
        assertRefused();
        assertBalance(100, "maria");
    }

    @ParameterizedTest
    @ValueSource(strings = {"maria", "mysql"})
    void theDriversOwnQueryMayComeFirst(String database) throws Exception {
        SERVERS.get(database).sql("CREATE PROCEDURE credit(unused int) " + addition(1));
        for (int run = 0; run < 6; run++) {
            begin();
            if (run >= 3) {
                try (Connection connection = POOLS.get(database).getConnection()) {
                    connection.prepareStatement("SELECT * FROM account").getMetaData();
                }
            }
            call(database, "{call credit(1)}");
            manager.commit();
        }
        assertBalance(106, database);
    }
}
