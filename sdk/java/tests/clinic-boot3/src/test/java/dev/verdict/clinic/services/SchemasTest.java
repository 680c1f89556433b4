package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assumptions.assumeFalse;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import dev.verdict.servers.Await;
import jakarta.persistence.EntityManagerFactory;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.hibernate.engine.jdbc.connections.spi.MultiTenantConnectionProvider;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.boot.SpringApplication;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.core.SpringVersion;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.util.ClassUtils;

/** With a schema for each tenant, programs store and see the same as with Spring's JpaTransactionManager. */
@EnabledIfEnvironmentVariable(named = "VERDICT_TEST_FULL", matches = "1", disabledReason = "takes long")
public class SchemasTest extends JpaBase {
    private static final String PROVIDER = "hibernate.multi_tenant_connection_provider";
    static final Map<String, String> SETTINGS = Map.of(PROVIDER, Provider.class.getName(),
            "hibernate.tenant_identifier_resolver", Resolver.class.getName(),
            "hibernate.integration.envers.enabled", "false");
    static final AtomicInteger TAKEN = new AtomicInteger();
    static volatile DataSource source;
    private static volatile boolean usesSql;
    static EntityManagerFactory plainTenants;

    public static class Resolver extends TenantsTest.Resolver {
        @Override
        public String resolveCurrentTenantIdentifier() {
            return Objects.requireNonNullElse(TenantsTest.TENANT.get(), "red");
        }
    }

    @SuppressWarnings({"rawtypes", "serial"}) // The tenant is a String in Hibernate 6.2, and later an Object.
    public static class Provider implements MultiTenantConnectionProvider {
        private static Connection select(Connection connection, Object schema) throws SQLException {
            if (connection.getMetaData().getURL().startsWith("jdbc:mariadb")) {
                try (Statement statement = connection.createStatement()) {
                    statement.execute("USE " + (schema.equals("public") ? "services" : schema));
                }
            } else if (usesSql) {
                try (Statement statement = connection.createStatement()) {
                    statement.execute("SET search_path TO " + schema);
                }
            } else {
                connection.setSchema((String) schema);
            }
            return connection;
        }

        public Connection getConnection(Object tenant) throws SQLException {
            Connection connection = select(getAnyConnection(), tenant);
            TAKEN.incrementAndGet();
            return connection;
        }

        public Connection getConnection(String tenant) throws SQLException {
            return getConnection((Object) tenant);
        }

        public void releaseConnection(Object tenant, Connection connection) throws SQLException {
            TAKEN.decrementAndGet();
            select(connection, "public").close();
        }

        public void releaseConnection(String tenant, Connection connection) throws SQLException {
            releaseConnection((Object) tenant, connection);
        }

        @Override
        public Connection getAnyConnection() throws SQLException {
            return source == pool ? pool.getConnection() : DataSourceUtils.getConnection(source);
        }

        @Override
        public void releaseAnyConnection(Connection connection) throws SQLException {
            connection.close();
        }

        @Override
        public boolean supportsAggressiveRelease() {
            return false;
        }

        @Override
        public boolean isUnwrappableAs(Class<?> type) {
            return false;
        }

        @Override
        public <T> T unwrap(Class<T> type) {
            return null;
        }
    }

    @BeforeAll
    static void makePlain() {
        source = pool;
        plainTenants = newFactory(factory -> {
            factory.setDataSource(pool);
            factory.setJpaPropertyMap(SETTINGS);
        });
    }

    static ConfigurableApplicationContext start(String compatibility) {
        source = pool;
        Stream<String> general = Stream
                .of(arguments("bank", "--server.port=0", "--verdict.compatibility=" + compatibility))
                .filter(each -> compatibility.equals("plain") || !each.startsWith("--verdict.join"));
        return SpringApplication.run(compatibility.equals("plain") ? Service.class : JtaJpaTest.Application.class,
                Stream.concat(general, SETTINGS.entrySet().stream().map(each -> "--spring.jpa.properties." + each))
                        .toArray(String[]::new));
    }

    private static void compare(BeanFactory beans, String text, boolean isOpen, Callable<Result> run) throws Exception {
        source = pool;
        Result expected = runHere(new JpaTransactionManager(plainTenants), plainTenants, text, isOpen);
        assertTrue(expected.hasSucceeded(), text);
        source = beans.getBean(DataSource.class);
        assertEquals(expected, run.call(), text + (isOpen ? ", open in view" : ""));
        Await.until("the provider has all connections back", () -> TAKEN.get() == 0);
    }

    @ParameterizedTest
    @ValueSource(booleans = {true, false})
    void eachStatementRunsForItsTenant(boolean withSql) throws Exception {
        usesSql = withSql;
        Stream<String> listed = Stream.of(
                "read{ load } change write{ save } sql",
                "write{ sql insert } blue write{ sql } sql load see sql",
                "write{ load } change",
                "write{ load own{ sql change } schema }",
                "write{ own{ load sql } insert }",
                "write{ ownToBlue{ load sql } insert }",
                "write{ insert blue peek insert sql }",
                "write{ blue insert new{ sql } without{ sql } sql }",
                "sql write{ load after{ items schema new{ sql } without{ schema } schema } }",
                "write{ load afterCommit{ schema blue new{ sql } without{ schema } schema red } }");
        try (var context = start("plain")) {
            Service service = context.getBean(Service.class);
            Stream<String> generated = generate("load change see red blue schema schema peek", "write{ read{");
            for (String text : Stream.concat(listed, generated).toList()) {
                for (String transport : List.of("http", "grpc")) {
                    boolean isOpen = transport.equals("http");
                    compare(context, text, isOpen, () -> call(service, text, transport, Runnable::run));
                    compare(context, text, isOpen, () -> call(service, text, transport, shop.methods::run));
                }
            }
            String failing = "try{ write{ sql after{ schema } fail } } sql write{ insert }";
            compare(context, failing, true, () -> call(service, failing, "http", Runnable::run));
        }
    }

    @ParameterizedTest
    @ValueSource(booleans = {true, false})
    void aProviderResetsItsConnectionUnderJta(boolean withSql) throws Exception {
        usesSql = withSql;
        String text = "read{ load } change write{ save } sql write{ update sql blue peek insert }";
        try (var context = start("jta")) {
            compare(context, text, true, () -> runHere(context.getBean(PlatformTransactionManager.class),
                    context.getBean(EntityManagerFactory.class), text, true));
        }
    }

    @Test
    void anOwnConnectionHasNoTenantBehindALazyProxy() {
        assumeFalse(SpringVersion.getVersion().startsWith("6.0"), "its proxy cannot work with JTA");
        usesSql = false;
        source = new LazyConnectionDataSourceProxy(bank.context.getBean(DataSource.class));
        FactoriesTest.application(source, SETTINGS)
                .run(context -> assertEquals(List.of("public", "red", "public"),
                        FactoriesTest.run(context, "write{ load own{ schema } }", false).seen()));
    }

    @Test
    void aSchemaMapperWorksAsAProvider() {
        String type = "org.hibernate.context.spi.TenantSchemaMapper";
        assumeTrue(ClassUtils.isPresent(type, null), "it is new in Hibernate 7.1");
        Map<String, Object> settings = new HashMap<>(SETTINGS);
        settings.remove(PROVIDER);
        settings.put("hibernate.multi_tenant.schema_mapper", Proxy.newProxyInstance(getClass().getClassLoader(),
                new Class<?>[] {ClassUtils.resolveClassName(type, null)},
                (proxy, method, tenant) -> tenant == null ? method.invoke(this) : tenant[0]));
        var application = FactoriesTest.application(bank.context.getBean(DataSource.class), settings);
        application.run(context -> {
            try (EntityManagerFactory local = newFactory(factory -> {
                factory.setDataSource(pool);
                factory.setJpaPropertyMap(settings);
            })) {
                for (String text : List.of("write{ sql load change blue peek sql }", "write{ sqlToBlue sql insert }")) {
                    assertEquals(runHere(new JpaTransactionManager(local), local, text, false),
                            FactoriesTest.run(context, text, false), text);
                }
            }
        });
    }

    @ParameterizedTest
    @ValueSource(booleans = {true, false})
    void thePoolUndoesWhatAnOpenHandleCouldNot(boolean withSql) throws Exception {
        DataSource maria = shop.context.getBean("dataSource", DataSource.class);
        shop.manager.begin();
        try (Connection connection = maria.getConnection(); Statement statement = connection.createStatement()) {
            if (withSql) {
                statement.execute("USE mysql");
            } else {
                connection.setCatalog("mysql");
            }
            shop.manager.rollback();
            connection.setCatalog("services");
        }
        assertEquals("services", new JdbcTemplate(maria).queryForObject("SELECT database()", String.class));
    }
}
