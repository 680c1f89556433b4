package dev.verdict.spring.settings;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.servers.DatabaseServer;
import dev.verdict.spring.VerdictAutoConfiguration;
import dev.verdict.testing.TestCluster;
import jakarta.persistence.EntityManagerFactory;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import javax.sql.DataSource;
import javax.sql.XADataSource;
import org.apache.activemq.artemis.jms.client.ActiveMQConnectionFactory;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.boot.Banner;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.boot.jdbc.XADataSourceWrapper;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Scope;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.dao.DataAccessException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.AbstractDataSource;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.datasource.IsolationLevelDataSourceAdapter;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.transaction.NestedTransactionNotSupportedException;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.UnexpectedRollbackException;
import org.springframework.transaction.jta.JtaTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

/** Which data sources an application may have, and the settings of their transactions. */
@Timeout(120)
class DataSourcesTest {
    private static final String SETTINGS =
            "SELECT current_setting('transaction_isolation') || ' ' || current_setting('transaction_read_only')";
    private static DatabaseServer bank;
    private static TestCluster cluster;

    @ImportAutoConfiguration(VerdictAutoConfiguration.class)
    static class Starter {
    }

    static class Joining {
        @Bean
        DataSource dataSource(XADataSourceWrapper wrapper) throws Exception {
            return wrapper.wrapDataSource(bank.xaDataSource());
        }
    }

    static class Plain {
        @Bean
        DataSource reports() {
            return new DriverManagerDataSource(bank.jdbcUrl());
        }
    }

    static class Wrappers {
        @Bean
        DataSource lazy(@Qualifier("dataSource") DataSource dataSource) {
            return new LazyConnectionDataSourceProxy(route(dataSource));
        }

        @Bean
        DataSource opaque(@Qualifier("dataSource") DataSource dataSource) {
            return new AbstractDataSource() {
                @Override
                public Connection getConnection() throws SQLException {
                    return dataSource.getConnection();
                }

                @Override
                public Connection getConnection(String user, String password) throws SQLException {
                    return dataSource.getConnection(user, password);
                }
            };
        }
    }

    static class HalfJoining {
        @Bean
        DataSource router(@Qualifier("dataSource") DataSource dataSource) {
            AbstractRoutingDataSource router = route(dataSource);
            router.setDefaultTargetDataSource(new DriverManagerDataSource(bank.jdbcUrl()));
            return router;
        }
    }

    static class PlainPrototype {
        @Bean
        @Scope("prototype")
        DataSource exports() {
            return new DriverManagerDataSource(bank.jdbcUrl());
        }
    }

    static class JoiningPrototypes {
        @Bean
        @Scope("prototype")
        DataSource view(@Qualifier("dataSource") DataSource dataSource) {
            return new LazyConnectionDataSourceProxy(dataSource);
        }

        @Bean
        @Scope("prototype")
        DataSource tenant(XADataSource source, XADataSourceWrapper wrapper) throws Exception {
            return wrapper.wrapDataSource(source);
        }

        @Bean
        @Scope("prototype")
        DataSource byUrl(String url) {
            return new DriverManagerDataSource(url);
        }
    }

    static class LocalManager {
        @Bean
        DataSourceTransactionManager batchTransactionManager(@Qualifier("dataSource") DataSource dataSource) {
            return new DataSourceTransactionManager(new LazyConnectionDataSourceProxy(route(dataSource)));
        }
    }

    static class OpaqueManager {
        @Bean(defaultCandidate = false)
        DataSourceTransactionManager opaqueManager(@Qualifier("opaque") DataSource opaque) {
            return new DataSourceTransactionManager(opaque);
        }
    }

    static class JpaManager {
        @Bean
        LocalContainerEntityManagerFactoryBean entityManagerFactory(DataSource dataSource) {
            LocalContainerEntityManagerFactoryBean factory = new LocalContainerEntityManagerFactoryBean();
            factory.setDataSource(dataSource);
            factory.setPackagesToScan(getClass().getPackageName());
            factory.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
            return factory;
        }

        @Bean
        JpaTransactionManager transactionManager(EntityManagerFactory factory) {
            return new JpaTransactionManager(factory);
        }
    }

    static class ReportsManager {
        @Bean
        DataSourceTransactionManager reportsManager(@Qualifier("reports") DataSource reports) {
            return new DataSourceTransactionManager(reports);
        }
    }

    static class SecondaryManager {
        @Bean(defaultCandidate = false)
        DataSourceTransactionManager reportsManager(@Qualifier("reports") DataSource reports) {
            return new DataSourceTransactionManager(reports);
        }
    }

    static class OwnJtaManager {
        @Bean
        JtaTransactionManager own(VerdictTransactionManager manager) {
            return new JtaTransactionManager(manager, manager);
        }
    }

    static class PlainBroker {
        @Bean
        ActiveMQConnectionFactory connectionFactory() {
            return new ActiveMQConnectionFactory("vm://0");
        }
    }

    private static AbstractRoutingDataSource route(DataSource target) {
        AbstractRoutingDataSource router = new AbstractRoutingDataSource() {
            @Override
            protected Object determineCurrentLookupKey() {
                return null;
            }
        };
        router.setTargetDataSources(Map.of("tenant", target));
        router.afterPropertiesSet();
        return router;
    }

    @BeforeAll
    static void start() throws Exception {
        bank = DatabaseServer.postgres();
        cluster = TestCluster.start(1, bank.nodeConfig("bank"));
    }

    @AfterAll
    static void stop() throws Exception {
        for (AutoCloseable each : Arrays.asList(cluster, bank)) {
            if (each != null) {
                each.close();
            }
        }
    }

    private static ConfigurableApplicationContext run(List<Class<?>> beans, String... arguments) {
        return new SpringApplicationBuilder(Starter.class).sources(beans.toArray(Class<?>[]::new))
                .web(WebApplicationType.NONE).bannerMode(Banner.Mode.OFF).properties("logging.level.root=off",
                        "verdict.compatibility=plain",
                        "verdict.nodes=" + cluster.nodes().get(0), "verdict.datasource.resource=bank").run(arguments);
    }

    private static void assertRefused(String expected, List<Class<?>> beans, String... arguments) {
        String text = NestedExceptionUtils
                .getMostSpecificCause(assertThrows(Exception.class, () -> run(beans, arguments))).getMessage();
        assertTrue(text.contains(expected), text);
    }

    private static TransactionTemplate template(ConfigurableApplicationContext context) {
        return new TransactionTemplate(context.getBean(PlatformTransactionManager.class));
    }

    @Test
    void whatWouldStayOutsideOfTransactionsStopsTheStart() {
        assertRefused("reports would stay outside", List.of(Plain.class));
        assertRefused("router would stay outside", List.of(Joining.class, HalfJoining.class));
        assertRefused("no data source uses verdict.datasource.resource", List.of(Plain.class),
                "--verdict.non-transactional-data-sources=reports");
        assertRefused("no connection factory uses verdict.jms.resource", List.of(Joining.class, PlainBroker.class),
                "--verdict.jms.resource=orders");
    }

    @Test
    void prototypesAreChecked() {
        assertRefused("exports would stay outside", List.of(Joining.class, PlainPrototype.class));
        run(List.of(Joining.class, JoiningPrototypes.class, PlainPrototype.class),
                "--verdict.non-transactional-data-sources=exports").close();
    }

    @Test
    void localTransactionManagerStopsTheStart() {
        assertRefused("batchTransactionManager would commit", List.of(Joining.class, LocalManager.class));
        assertRefused("opaqueManager would commit", List.of(Joining.class, Wrappers.class, OpaqueManager.class));
        assertRefused("transactionManager would commit", List.of(Joining.class, JpaManager.class));
        assertRefused("reportsManager has replaced Verdict's",
                List.of(Joining.class, Plain.class, ReportsManager.class),
                "--verdict.non-transactional-data-sources=reports");
    }

    @Test
    void intendedTransactionManagersAreAccepted() {
        String reports = "--verdict.non-transactional-data-sources=reports";
        run(List.of(Joining.class, LocalManager.class), "--verdict.local-transaction-managers=batchTransactionManager")
                .close();
        run(List.of(Joining.class, Plain.class, ReportsManager.class, OwnJtaManager.class), reports).close();
        try (ConfigurableApplicationContext context =
                run(List.of(Joining.class, Plain.class, SecondaryManager.class), reports)) {
            assertTrue(context.getBean(PlatformTransactionManager.class) instanceof JtaTransactionManager);
        }
    }

    @Test
    void wrappersAndNamedBeansAreAccepted() throws SQLException {
        try (ConfigurableApplicationContext context = run(List.of(Joining.class, Wrappers.class, Plain.class),
                "--verdict.non-transactional-data-sources=reports")) {
            template(context).executeWithoutResult(status -> {
                new JdbcTemplate(context.getBean("opaque", DataSource.class))
                        .update("UPDATE account SET balance = 0 WHERE id = 1");
                status.setRollbackOnly();
            });
        }
        assertEquals(100, bank.balance(1));
    }

    @Test
    void definitionOverridesThePool() {
        try (ConfigurableApplicationContext context =
                run(List.of(Joining.class), "--verdict.datasource.pool.isolation=repeatable-read")) {
            IsolationLevelDataSourceAdapter adapter = new IsolationLevelDataSourceAdapter();
            adapter.setTargetDataSource(context.getBean(DataSource.class));
            TransactionTemplate strict = template(context);
            strict.setIsolationLevel(TransactionDefinition.ISOLATION_SERIALIZABLE);
            strict.setReadOnly(true);
            for (DataSource source : List.of(context.getBean(DataSource.class), adapter)) {
                JdbcTemplate jdbc = new JdbcTemplate(source);
                assertEquals("serializable on", strict.execute(status -> jdbc.queryForObject(SETTINGS, String.class)));
                assertEquals("repeatable read off",
                        template(context).execute(status -> jdbc.queryForObject(SETTINGS, String.class)));
            }
        }
    }

    @Test
    void guardAndRefusedNestingLeaveNothing() throws SQLException {
        try (ConfigurableApplicationContext context =
                run(List.of(Joining.class), "--verdict.datasource.guard-commit=true")) {
            JdbcTemplate jdbc = new JdbcTemplate(context.getBean(DataSource.class));
            String work = "UPDATE account SET balance = 0 WHERE id = 2";
            assertThrows(DataAccessException.class,
                    () -> template(context).executeWithoutResult(status -> jdbc.execute(work + "; COMMIT")));
            TransactionTemplate nested = template(context);
            nested.setPropagationBehavior(TransactionDefinition.PROPAGATION_NESTED);
            assertThrows(UnexpectedRollbackException.class, () -> template(context).executeWithoutResult(status -> {
                jdbc.execute(work);
                assertThrows(NestedTransactionNotSupportedException.class, () -> nested.execute(inner -> null));
            }));
        }
        assertEquals(100, bank.balance(2));
    }
}
