package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.servers.Await;
import jakarta.persistence.EntityManagerFactory;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.test.system.CapturedOutput;
import org.springframework.boot.test.system.OutputCaptureExtension;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.dao.DataAccessException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.jta.JtaTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

/** Without {@code verdict.compatibility=plain}, no statement reaches the wrong tenant, and JTA programs still work. */
class JtaTenantsTest extends JpaBase {
    private static final String REFUSAL = "UncategorizedSQLException";
    private static ConfigurableApplicationContext unset;
    private static ConfigurableApplicationContext jta;

    @BeforeAll
    static void start() {
        SchemasTest.makePlain();
        unset = SchemasTest.start("");
        jta = SchemasTest.start("jta");
    }

    @AfterAll
    static void stop() {
        unset.close();
        jta.close();
    }

    private static Result runPlain(String text, boolean isOpen) throws Exception {
        SchemasTest.source = pool;
        return runHere(new JpaTransactionManager(SchemasTest.plainTenants), SchemasTest.plainTenants, text, isOpen);
    }

    private static Result run(ConfigurableApplicationContext context, String text, boolean isOpen) throws Exception {
        return run(context, context.getBean(PlatformTransactionManager.class), text, isOpen);
    }

    private static Result run(ConfigurableApplicationContext context, PlatformTransactionManager manager, String text,
            boolean isOpen) throws Exception {
        SchemasTest.source = context.getBean(DataSource.class);
        Result result = runHere(manager, context.getBean(EntityManagerFactory.class), text, isOpen);
        Await.until("the provider has all connections back", () -> SchemasTest.TAKEN.get() == 0);
        return result;
    }

    private static Result runWithSpringsManager(String text, boolean isOpen) throws Exception {
        var manager = jta.getBean(VerdictTransactionManager.class);
        return run(jta, new JtaTransactionManager(manager, manager), text, isOpen);
    }

    static Stream<String> generated() {
        return generate("put look look sql", "newRed{ newBlue{ withoutRed{ withoutBlue{")
                .map(text -> text.substring("read{ load } ".length()).replace("put", "write{ insert }")
                        .replace("look", "load see").replace("sql", "try{ sql }"))
                .flatMap(body -> Stream.of("write{ " + body + "}", "write{ after{ newBlue{ " + body + "} } }"));
    }

    @ParameterizedTest
    @MethodSource("generated")
    @ValueSource(strings = {
        "write{ try{ sql } load try{ sql } }",
        "write{ load blue peek red try{ sql } }",
        "blue write{ try{ sql } insert }",
        "write{ load after{ newBlue{ insert } withoutBlue{ load see } } } load see",
        "write{ load afterCommit{ newBlue{ insert } blue without{ load see } red } } load see"})
    void aStatementRunsWhereItDoesInPlainSpringBootOrIsRefused(String text) throws Exception {
        for (boolean isOpen : List.of(true, false)) {
            Result expected = runPlain(text, isOpen);
            Result actual = run(unset, text, isOpen);
            assertTrue(expected.hasSucceeded() && actual.hasSucceeded());
            assertEquals(expected.seen(), actual.seen().stream().filter(each -> !each.equals(REFUSAL)).toList(), text);
            assertTrue(expected.rows().containsAll(actual.rows()), () -> text + ": " + actual + ", not " + expected);
            assertEquals(expected.rows().size(), actual.rows().size() + Collections.frequency(actual.seen(), REFUSAL));

            String onlyJpa = text.replace("try{ sql }", "");
            assertEquals(runPlain(onlyJpa, isOpen), run(jta, onlyJpa, isOpen), onlyJpa);
        }
    }

    @ParameterizedTest
    @ValueSource(strings = {"write{ try{ sql } }", "write{ after{ try{ sqlUpdate } } }"})
    void onlyAnApplicationThatHasChosenJtaReachesTheDefaultSchemasCopy(String text) throws Exception {
        assertEquals(new Result(true, List.of(REFUSAL), List.of("(1,0,first)"), List.of()), run(unset, text, true));
        assertEquals(runWithSpringsManager(text, true), run(jta, text, true));
    }

    @ParameterizedTest
    @ValueSource(strings = {
        "write{ sqlShared sqlQualified schema load sql schema after{ sqlShared } }",
        "write{ blue load sql }",
        "sql write{ without{ sql } }",
        "write{ load after{ new{ change insert } } }",
        "read{ load } read{ without{ write{ change save } } } version"})
    void aProgramForJtaKeepsItsEffects(String text) throws Exception {
        for (boolean isOpen : List.of(true, false)) {
            Result expected = runWithSpringsManager(text, isOpen);
            assertTrue(expected.hasSucceeded());
            assertEquals(expected, run(unset, text, isOpen));
        }
    }

    @Test
    void aMethodForAnotherTenantStillWritesTheRequestsEntities() throws Exception {
        assertEquals(List.of("(1,0,first)", "blue(3,0,)", "red(1,1,\"change 2\")"),
                run(unset, "write{ load after{ newBlue{ change insert } } }", true).rows());
    }

    @Test
    void aConnectionThatTheMethodKeepsServesItsListeners() throws Exception {
        DataSource source = unset.getBean(DataSource.class);
        SchemasTest.source = source;
        Result result = observe(program(unset), "after{ sqlQualified }",
                work -> new TransactionTemplate(unset.getBean(PlatformTransactionManager.class)).execute(status -> {
                    DataSourceUtils.getConnection(source);
                    new JdbcTemplate(source).execute("SELECT 1");
                    work.run();
                    return null;
                }));
        assertEquals(2, result.rows().size());
    }

    @Test
    void aTenantWhoseProviderFailsIsStillGuarded() throws Exception {
        DataSource source = bank.context.getBean(DataSource.class);
        AtomicBoolean isDown = new AtomicBoolean();
        SchemasTest.source = new DelegatingDataSource(source) {
            @Override
            public Connection getConnection() throws SQLException {
                if (isDown.get()) {
                    throw new SQLException("the registry of tenants is down");
                }
                return super.getConnection();
            }
        };
        FactoriesTest.application(source, SchemasTest.SETTINGS).run(context -> {
            isDown.set(true);
            assertEquals(List.of(REFUSAL), FactoriesTest.run(context, "write{ try{ sql } sqlShared }", false).seen());
        });
    }

    @Test
    void aDatabaseForEachTenantIsGuardedInMariaDb() throws Exception {
        shopData.sql("CREATE DATABASE red");
        shopData.sql("CREATE TABLE red.account AS SELECT * FROM account");
        DataSource source = shop.context.getBean("dataSource", DataSource.class);
        SchemasTest.source = source;
        FactoriesTest.application(shop).withBean(LocalContainerEntityManagerFactoryBean.class,
                () -> FactoriesTest.declare(source, SchemasTest.SETTINGS)).run(context -> {
                    var transaction = new TransactionTemplate(context.getBean(PlatformTransactionManager.class));
                    Runnable clear = () -> new JdbcTemplate(source).update("UPDATE `account` SET balance = 0");
                    assertTrue(assertThrows(DataAccessException.class,
                            () -> transaction.executeWithoutResult(status -> clear.run()))
                            .getMessage().contains("verdict.compatibility=plain"));
                    transaction.executeWithoutResult(status -> {
                        context.getBean(EntityManagerFactory.class).createEntityManager().find(Account.class, account);
                        clear.run();
                    });
                });
        assertEquals(100, shopData.balance(account));
        assertEquals(0, new JdbcTemplate(source).queryForObject("SELECT sum(balance) FROM red.account", Long.class));
    }

    @Test
    @ExtendWith(OutputCaptureExtension.class)
    void theStartWarnsUntilTheCompatibilityIsSet(CapturedOutput output) {
        for (String compatibility : List.of("jta", "")) {
            SchemasTest.start(compatibility).close();
            assertEquals(compatibility.isEmpty(), output.getAll().contains("Set verdict.compatibility=plain"));
        }
    }
}
