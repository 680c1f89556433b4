package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import dev.verdict.jta.VerdictDataSource;
import dev.verdict.servers.Await;
import dev.verdict.servers.DatabaseServer;
import io.agroal.api.AgroalDataSource;
import io.agroal.api.AgroalPoolInterceptor;
import jakarta.persistence.EntityManagerFactory;
import jakarta.transaction.InvalidTransactionException;
import jakarta.transaction.Transaction;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.SpringApplication;
import org.springframework.dao.DataAccessException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;

/** A tenant that the application sets in SQL holds for as long as in plain Spring Boot. */
@EnabledIfEnvironmentVariable(named = "VERDICT_TEST_FULL", matches = "1", disabledReason = "takes long")
class OwnSettingsTest extends JpaBase {
    private static final List<String> PROGRAMS = List.of(
            "write{ setBlue sql own{ sql } sql }",
            "write{ enterBlue sql own{ sql } sql after{ schema } }",
            "write{ visitBlue sql own{ sql } sql after{ schema } } write{ sql }",
            "write{ undone{ setBlue } own{ } sql after{ schema } }",
            "write{ sqlToBlue sql own{ } sql after{ schema } }",
            "write{ setBlue sql after{ schema schema } }",
            "write{ setBlue new{ sql } afterCommit{ schema without{ schema } } }",
            "write{ sqlToBlue sql } sql supports{ schema } write{ sql }");

    /** Gives each user a new session, as a busy pool may. */
    private static DataSource newSessions(String style) {
        return WrappersTest.wrap(new DriverManagerDataSource(bankData.jdbcUrl()), style);
    }

    private static DataSource newVerdictSessions(String style) throws SQLException {
        DataSource source = VerdictDataSource.builder(bank.manager, "bank", bankData.xaDataSource()).build();
        AgroalDataSource pool = source.unwrap(AgroalDataSource.class);
        pool.setPoolInterceptors(List.of(new AgroalPoolInterceptor() {
            @Override
            public void onConnectionReturn(Connection connection) {
                Transaction ending = bank.manager.suspend();
                try (Statement statement = connection.createStatement()) {
                    statement.execute("RESET search_path");
                    bank.manager.resume(ending);
                } catch (SQLException | InvalidTransactionException error) {
                    throw new AssertionError(error);
                }
            }
        }));
        return WrappersTest.wrap(source, style);
    }

    @ParameterizedTest
    @ValueSource(strings = {"none", "sql"})
    void withoutJpa(String style) throws SQLException {
        DataSource plainSource = newSessions(style);
        DataSource source = newVerdictSessions(style);
        WrappersTest.withoutJpa(source).run(app -> {
            var manager = app.getBean(PlatformTransactionManager.class);
            var local = new JdbcTransactionManager(plainSource);
            for (String text : PROGRAMS) {
                Result expected = observe(new JpaProgram(local, plainSource), text, Runnable::run);
                assertEquals(expected, observe(new JpaProgram(manager, source), text, Runnable::run), text);
                assertEquals(expected, observe(new JpaProgram(manager, source), text, WrappersTest::callBank), text);
            }
        });
    }

    @ParameterizedTest
    @ValueSource(strings = {"none", "sql"})
    void withJpa(String style) throws SQLException {
        FactoriesTest.application(newVerdictSessions(style), WrappersTest.settings(style)).run(app -> {
            try (EntityManagerFactory local = newFactory(factory -> {
                factory.setDataSource(newSessions(style));
                factory.setJpaPropertyMap(WrappersTest.settings(style));
            })) {
                var manager = new JpaTransactionManager(local);
                for (String each : PROGRAMS) {
                    String text = each.replace("Blue ", "Blue insert ");
                    Result expected = runHere(manager, local, text, false);
                    assertEquals(expected, FactoriesTest.run(app, text, false), text);
                    assertEquals(expected, observe(program(app), text, WrappersTest::callBank), text);
                }
                for (String text : List.of("nativeBlue load see write{ change sql } items",
                        "write{ setBlue load } items write{ insert }", "write{ sqlToBlue } write{ insert }",
                        "try{ write{ setBlue fail } } write{ insert }")) {
                    assertEquals(runHere(manager, local, text, true), FactoriesTest.run(app, text, true), text);
                }
            }
        });
    }

    @Test
    void aDeferredTriggerSeesWhatACalledMethodHasSet() throws SQLException {
        bankData.sql("""
                CREATE TABLE signed (name text);
                CREATE FUNCTION sign_row() RETURNS trigger LANGUAGE plpgsql AS
                    $$ BEGIN UPDATE signed SET name = current_setting('app.name'); RETURN NULL; END $$;
                CREATE CONSTRAINT TRIGGER sign_row AFTER INSERT ON signed INITIALLY DEFERRED
                    FOR EACH ROW EXECUTE FUNCTION sign_row()""");
        JdbcTemplate jdbc = new JdbcTemplate(bank.context.getBean(DataSource.class));
        WrappersTest.callBank(() -> bank.methods.run(() -> {
            jdbc.execute("SET LOCAL app.name = 'red'");
            jdbc.execute("INSERT INTO signed VALUES ('')");
        }));
        assertEquals(List.of("red"), bankData.sql("SELECT name FROM signed"));
    }

    @Test
    void aUserVariableKeepsWhatAnyStatementAssigns() {
        DataSource source = shop.context.getBean("dataSource", DataSource.class);
        JdbcTemplate jdbc = new JdbcTemplate(source);
        shop.methods.run(() -> {
            jdbc.execute("SET @rank = 1");
            jdbc.execute("SELECT @rank := @rank + 1");
            assertDoesNotThrow(() -> source.getConnection().close());
            assertEquals(2, jdbc.queryForObject("SELECT @rank", Integer.class));
        });
    }

    @Test
    void aProceduresVariableReachesAListenerAndItsCountStaysRight() throws SQLException {
        shopData.sql("CREATE PROCEDURE page(t text) BEGIN SET @owner = t; "
                + "SELECT SQL_CALC_FOUND_ROWS * FROM seq_1_to_7 LIMIT 2; END");
        DataSource source = shop.context.getBean("dataSource", DataSource.class);
        AgroalDataSource pool = source.unwrap(AgroalDataSource.class);
        JdbcTemplate jdbc = new JdbcTemplate(source);
        List<String> seen = new ArrayList<>();
        shop.methods.run(() -> {
            jdbc.queryForList("CALL page(?)", "blue");
            assertDoesNotThrow(() -> source.getConnection().close());
            assertThrows(DataAccessException.class, () -> jdbc.execute("SELECT FOUND_ROWS()"));
        });
        shop.methods.run(() -> {
            jdbc.queryForList("CALL page(?)", "red");
            seen.add(jdbc.queryForObject("SELECT FOUND_ROWS()", String.class));
            shop.context.publishEvent((Runnable) () -> {
                pool.flush(AgroalDataSource.FlushMode.IDLE);
                assertDoesNotThrow(() -> Await.until("none is left", () -> pool.getMetrics().availableCount() == 0));
                seen.add(jdbc.queryForObject("SELECT @owner", String.class));
            });
        });
        assertEquals(List.of("7", "red"), seen);
    }

    @Test
    void aListenerIsRefusedIfMysqlHidesAProceduresVariables() throws Exception {
        try (DatabaseServer mysql = DatabaseServer.mysql()) {
            mysql.sql("CREATE PROCEDURE log_in() SET @owner = 'red'");
            mysql.sql("CREATE USER runner@'127.0.0.1'");
            mysql.sql("GRANT SELECT, INSERT, EXECUTE ON shop.* TO runner@'127.0.0.1'");
            List<String> seen = new ArrayList<>();
            for (String user : List.of("root", "runner")) {
                try (var context = SpringApplication.run(Service.class, "--spring.config.name=none",
                        "--logging.level.root=error", "--spring.flyway.enabled=false", "--server.address=127.0.0.1",
                        "--server.port=0", "--verdict.test-mode=true",
                        "--spring.datasource.url=" + mysql.jdbcUrl().replace("root", user))) {
                    JdbcTemplate jdbc = context.getBean(JdbcTemplate.class);
                    Runnable read = () -> {
                        try {
                            seen.add(jdbc.queryForObject("SELECT @owner", String.class));
                        } catch (DataAccessException error) {
                            seen.add(error.getMessage().replaceAll(".*(SHOW_ROUTINE).*", "$1"));
                        }
                    };
                    context.getBean(Service.class).methods.run(() -> {
                        jdbc.execute("CALL log_in()");
                        read.run();
                        context.publishEvent(read);
                    });
                }
            }
            assertEquals(List.of("red", "red", "red", "SHOW_ROUTINE"), seen);
        }
    }

    @ParameterizedTest
    @ValueSource(strings = {"sql", "function"})
    void aCalledServicesListenerCannotMoveTheSessionToAnotherTenant(String style) {
        DataSource source = WrappersTest.wrap(bank.context.getBean(DataSource.class), style);
        FactoriesTest.application(source, WrappersTest.settings("sql")).run(app -> assertEquals(
                List.of("red", "UncategorizedSQLException"), observe(program(app),
                        "write{ load after{ blue try{ schema } red } schema }", WrappersTest::callBank).seen()));
    }
}
