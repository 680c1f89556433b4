package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import jakarta.transaction.RollbackException;
import java.sql.CallableStatement;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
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
            assertTrue(assertThrows(RollbackException.class, manager::commit).getMessage().contains("run ROLLBACK"));
            begin();
            call(database, "{call pay(false)}");
            manager.commit();
        }
        begin();
        add(database, 1);
        sql(database, "CALL pay(ROW_COUNT() = 1)");
        assertTrue(assertThrows(RollbackException.class, manager::commit).getMessage().contains("cannot tell"));
        assertBalance(102, database);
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
