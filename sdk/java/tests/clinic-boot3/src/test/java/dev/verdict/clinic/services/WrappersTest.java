package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assumptions.assumeFalse;

import dev.verdict.Result;
import jakarta.persistence.EntityManagerFactory;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.aop.support.AopUtils;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.core.SpringVersion;
import org.springframework.core.task.TaskDecorator;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.jdbc.datasource.TransactionAwareDataSourceProxy;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;

/** A data source that takes its tenant from the thread has the same effects as in plain Spring Boot, or is refused. */
public class WrappersTest extends JpaBase {
    private static class Wrapper extends DelegatingDataSource {
        private final String sql;

        Wrapper(DataSource target, String sql) {
            super(target);
            this.sql = sql;
        }

        private void select(Connection connection, String schema) throws SQLException {
            if (sql == null) {
                connection.setSchema(schema);
                return;
            }
            try (PreparedStatement set = connection.prepareStatement(sql)) {
                set.setString(1, schema);
                set.execute();
            }
        }

        @Override
        public Connection getConnection() throws SQLException {
            Connection target = super.getConnection();
            select(target, new SchemasTest.Resolver().resolveCurrentTenantIdentifier());
            Class<?>[] types = {Connection.class};
            return (Connection) Proxy.newProxyInstance(getClass().getClassLoader(), types, (own, call, values) -> {
                if (call.getName().equals("close")) {
                    select(target, "public");
                }
                return AopUtils.invokeJoinpointUsingReflection(target, call, values);
            });
        }
    }

    /** It leaves the choice to its data source. */
    @SuppressWarnings("serial")
    public static class PassiveProvider extends SchemasTest.Provider {
        @Override
        public Connection getConnection(Object tenant) throws SQLException {
            return SchemasTest.source.getConnection();
        }

        @Override
        public void releaseConnection(Object tenant, Connection connection) throws SQLException {
            connection.close();
        }
    }

    static DataSource wrap(DataSource pool, String style) {
        DataSource wrapper = new Wrapper(pool,
                Map.of("sql", "SELECT set_config('search_path', ?, false)", "function", "SELECT public.enter(?)")
                        .get(style));
        return switch (style) {
            case "none" -> pool;
            case "lazy" -> new LazyConnectionDataSourceProxy(wrapper);
            case "aware" -> new TransactionAwareDataSourceProxy(wrapper);
            default -> wrapper;
        };
    }

    static Map<String, String> settings(String style) {
        Map<String, String> settings = new HashMap<>(Map.of("hibernate.integration.envers.enabled", "false"));
        if (style.equals("provider")) {
            settings.putAll(SchemasTest.SETTINGS);
            settings.put("hibernate.multi_tenant_connection_provider", PassiveProvider.class.getName());
        }
        return settings;
    }

    private static Stream<String> programs() {
        return Stream.concat(generate("load change see schema sql", "write{ write{ supports{"), Stream.of(
                "write{ blue load see change }",
                "write{ load change insert blue }",
                "write{ insert blue }",
                "write{ own{ load sql } change }",
                "write{ load blue own{ red sql } change }",
                "write{ sql load sql blue sql schema }",
                "write{ load change newBlue{ insert sql } items sql }",
                "write{ load new{ items } }",
                "write{ load newBlue{ items } }",
                "write{ load change blue peek red sql }",
                "write{ load after{ items schema newBlue{ insert } } }"));
    }

    @ParameterizedTest
    @ValueSource(strings = {"schema", "sql", "function", "lazy", "provider"})
    void aSessionStaysWithItsFirstTenant(String style) {
        assumeFalse(style.equals("lazy") && SpringVersion.getVersion().startsWith("6.0"), "it cannot work with JTA");
        DataSource plainSource = wrap(pool, style);
        DataSource source = wrap(bank.context.getBean(DataSource.class), style);
        SchemasTest.source = source;
        var application = FactoriesTest.application(source, settings(style));
        application.run(app -> {
            var manager = app.getBean(PlatformTransactionManager.class);
            var own = app.getBean(EntityManagerFactory.class);
            try (EntityManagerFactory plainOne = newFactory(factory -> {
                factory.setDataSource(plainSource);
                factory.setJpaPropertyMap(settings(style));
            })) {
                for (String text : programs().toList()) {
                    for (boolean isOpen : List.of(true, false)) {
                        SchemasTest.source = plainSource;
                        Result expected = runHere(new JpaTransactionManager(plainOne), plainOne, text, isOpen);
                        SchemasTest.source = source;
                        assertEquals(expected, runHere(manager, own, text, isOpen), text);
                    }
                }
            }
            String inCall = "write{ load change sql } blue write{ insert } sql";
            assertEquals(runHere(manager, own, inCall, false), observe(program(app), inCall,
                    work -> shop.methods.run(() -> shop.call("grpc", bank, work))));

            for (String text : List.of("load change blue write{ insert }", "write{ load } blue items")) {
                var refusal = assertThrows(RuntimeException.class, () -> runHere(manager, own, text, true), text);
                assertTrue(NestedExceptionUtils.getMostSpecificCause(refusal).getMessage().contains("one tenant"));
            }
        });
    }

    static ApplicationContextRunner withoutJpa(DataSource source) {
        return FactoriesTest.application(bank)
                .withBean(DataSource.class, () -> source, bean -> bean.setDestroyMethodName(""));
    }

    @ParameterizedTest
    @ValueSource(strings = {"none", "schema", "sql", "lazy", "aware"})
    void withoutJpaATransactionStaysWithItsFirstTenant(String style) {
        assumeFalse(style.equals("lazy") && SpringVersion.getVersion().startsWith("6.0"), "it cannot work with JTA");
        DataSource plainSource = wrap(pool, style);
        DataSource source = wrap(bank.context.getBean(DataSource.class), style);
        Stream<String> listed = Stream.of(
                "write{ blue sql }",
                "write{ sql own{ } sql }",
                "write{ sql blue own{ red sql } sql }",
                "write{ sql after{ schema newBlue{ sql } withoutBlue{ sql } schema } }",
                "write{ sql afterCommit{ schema newBlue{ sql } withoutBlue{ sql } schema } }",
                "try{ write{ sql after{ schema } fail } } blue sql");
        Stream<String> generated = Stream.concat(generate("sql schema red blue", "write{ new{ without{ supports{"),
                generate("sql schema", "write{ write{ ownToBlue{").map(text -> "write{ " + text + "}"))
                .map(text -> text.replace("read{ load } ", ""));
        withoutJpa(source).run(app -> {
            var manager = app.getBean(PlatformTransactionManager.class);
            var local = new JdbcTransactionManager(plainSource);
            for (String text : Stream.concat(listed, generated).toList()) {
                assertEquals(observe(new JpaProgram(local, plainSource), text, Runnable::run),
                        observe(new JpaProgram(manager, source), text, Runnable::run), text);
            }
            String inCall = "write{ blue sql } write{ sql } red sql read{ schema } write{ sql }";
            assertEquals(observe(new JpaProgram(local, plainSource), inCall, Runnable::run),
                    observe(new JpaProgram(manager, source), inCall, WrappersTest::callBank));
        });
    }

    /** A router sends work to a replica by this flag. */
    @Test
    void supportsInACalledServiceHasItsOwnReadOnlyFlagAndFlushesNothing() throws Exception {
        String text = "supports{ flag load change query } supportsRead{ flag }";
        for (String transport : List.of("http", "grpc")) {
            assertEquals(runHere(new JpaTransactionManager(plain), plain, text, transport.equals("http")),
                    call(bank, text, transport, shop.methods::run));
        }
    }

    static void callBank(Runnable work) {
        shop.methods.run(() -> shop.call("grpc", bank, work));
    }

    @ParameterizedTest
    @ValueSource(strings = {
        "write{ insert ownToBlue{ load see sql } change }",
        "write{ sqlToBlue own{ load see sql } change }"})
    void anOwnConnectionKeepsItsSchemaApartWithoutAWrapper(String text) throws Exception {
        try (EntityManagerFactory local = newFactory(factory -> {
            factory.setDataSource(pool);
            factory.setJpaPropertyMap(settings("none"));
        })) {
            Result expected = runHere(new JpaTransactionManager(local), local, text, false);
            FactoriesTest.application(bank.context.getBean(DataSource.class), settings("none"))
                    .run(app -> assertEquals(expected, FactoriesTest.run(app, text, false)));
        }
    }

    @ParameterizedTest
    @CsvSource({"true, true", "true, false", "false, true", "false, false"})
    void aCalledServicesListenerHasTheWrappersTenantOrIsRefused(boolean hasJpa, boolean isPassedOn) {
        TenantsTest.isPassedOn = isPassedOn;
        DataSource source = wrap(bank.context.getBean(DataSource.class), "sql");
        var application = hasJpa ? FactoriesTest.application(source, settings("sql")) : withoutJpa(source);
        application.withBean(TaskDecorator.class, TenantsTest.Decorator::new).run(app -> {
            Result result = observe(new JpaProgram(app.getBean(PlatformTransactionManager.class), source),
                    "blue write{ sql afterCommit{ new{ sql } } }", WrappersTest::callBank);
            assertEquals(isPassedOn ? List.of("(1,0,first)", "blue(2,0,sql)", "blue(3,0,sql)") : List.of("(1,0,first)"),
                    result.rows());
            assertEquals(isPassedOn, result.hasSucceeded());
        });
    }
}
