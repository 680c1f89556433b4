package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.Result;
import dev.verdict.Verdict;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.VerdictAutoConfiguration;
import jakarta.persistence.EntityManagerFactory;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.function.Function;
import javax.sql.DataSource;
import org.hibernate.Session;
import org.hibernate.SessionFactory;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.beans.BeanWrapperImpl;
import org.springframework.beans.factory.BeanCreationException;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.FactoryBean;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.core.SpringVersion;
import org.springframework.core.task.support.TaskExecutorAdapter;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.util.ClassUtils;

/** Entity manager factories that the application declares, as it did without JTA. */
class FactoriesTest extends JpaBase {
    private static DataSource source() {
        return bank.context.getBean(DataSource.class);
    }

    static LocalContainerEntityManagerFactoryBean declare(DataSource source, Map<String, ?> settings) {
        var factory = new LocalContainerEntityManagerFactoryBean();
        factory.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
        factory.setPackagesToScan(Basket.class.getPackageName());
        factory.setDataSource(source);
        factory.setJpaPropertyMap(settings);
        return factory;
    }

    static ApplicationContextRunner application(DataSource source, Map<String, ?> settings) {
        return application(bank)
                .withBean("own", LocalContainerEntityManagerFactoryBean.class, () -> declare(source, settings));
    }

    /** With the service's transaction manager. */
    static ApplicationContextRunner application(Service service) {
        return new ApplicationContextRunner().withConfiguration(AutoConfigurations.of(VerdictAutoConfiguration.class))
                .withBean(Verdict.class, () -> client, bean -> bean.setDestroyMethodName(""))
                .withBean(VerdictTransactionManager.class, () -> service.manager,
                        bean -> bean.setDestroyMethodName(""));
    }

    static Result run(BeanFactory beans, String text, boolean isOpenInView) throws Exception {
        return runHere(beans.getBean(PlatformTransactionManager.class),
                beans.getBean("own", EntityManagerFactory.class), text, isOpenInView);
    }

    @ParameterizedTest
    @ValueSource(strings = {"plain", "jta"})
    void itJoinsTransactions(String compatibility) {
        String text = "write{ load change insert sql } try{ write{ update insert fail } } ownCommit";
        application(source(), Map.of()).withPropertyValues("verdict.compatibility=" + compatibility).run(context -> {
            for (boolean isOpen : List.of(true, false)) {
                assertEquals(runHere(new JpaTransactionManager(plain), plain, text, isOpen),
                        run(context, text, isOpen));
            }
        });
    }

    @ParameterizedTest
    @ValueSource(strings = {"plain", "jta"})
    void aLocalTransactionAroundVerdictsIsLeftAlone(String compatibility) {
        var local = new JpaTransactionManager(plain);
        application(source(), Map.of()).withPropertyValues("verdict.compatibility=" + compatibility).run(context -> {
            Result result = observe(new JpaProgram(local, plain, null), "sql load change",
                    work -> new TransactionTemplate(local).executeWithoutResult(status -> {
                        work.run();
                        program(context).run("try{ write{ fail } } write{ }");
                    }));
            assertEquals(List.of("(1,1,\"change 3\")", "(2,0,sql)"), result.rows());
        });
    }

    @Test
    void aSettingForAPoolWithoutAutoCommitIsIgnored() throws Exception {
        application(source(), Map.of("hibernate.connection.provider_disables_autocommit", "true")).run(context -> {
            try (var entities = context.getBean(EntityManagerFactory.class).createEntityManager()) {
                entities.getTransaction().begin();
                entities.createNativeQuery("UPDATE account SET balance = 0 WHERE id = " + account).executeUpdate();
                entities.getTransaction().rollback();
            }
        });
        assertEquals(100, bankData.balance(account));
    }

    @Test
    void oneThatCannotJoinStopsTheStart() {
        SchemasTest.source = source();
        for (var each : List.of(application(null, SchemasTest.SETTINGS),
                application(source(), Map.of()).withPropertyValues("verdict.local-transaction-managers=other"))) {
            each.run(context -> assertTrue(context.getStartupFailure().getMessage().contains("own is not set up")));
        }
    }

    @Test
    void aProviderThatHibernateFindsElsewhereIsRefused() {
        SchemasTest.source = source();
        var factory = declare(source(), Map.of());
        factory.setPersistenceUnitPostProcessors(unit -> SchemasTest.SETTINGS.forEach(unit::addProperty));
        application(bank)
                .withBean("own", LocalContainerEntityManagerFactoryBean.class, () -> factory)
                .run(context -> assertTrue(assertThrows(IllegalStateException.class, () -> run(context, "load", false))
                        .getMessage().contains("multi_tenant_connection_provider")));
    }

    /** By name, because Spring 7 has moved the class. */
    private static ApplicationContextRunner nativeApplication(Map<String, String> settings) {
        String name = SpringVersion.getVersion().startsWith("6") ? "hibernate5" : "jpa.hibernate";
        var factory = new BeanWrapperImpl(ClassUtils.resolveClassName(
                "org.springframework.orm." + name + ".LocalSessionFactoryBean", null));
        factory.setPropertyValues(Map.of("dataSource", source(), "packagesToScan", Basket.class.getPackageName(),
                "jtaTransactionManager", bank.context.getBean(PlatformTransactionManager.class),
                "hibernateProperties", settings));
        return application(bank)
                .withBean("own", FactoryBean.class, () -> (FactoryBean<?>) factory.getWrappedInstance());
    }

    @Test
    void aNativeFactoryWithTenantsIsRefused() {
        SchemasTest.source = source();
        nativeApplication(SchemasTest.SETTINGS).run(context -> assertTrue(assertThrows(BeanCreationException.class,
                () -> context.getBean("own")).getCause().getMessage().contains("only with JPA")));
    }

    /** It has a transaction before the factory can start. */
    record EarlyWork(PlatformTransactionManager manager, EntityManagerFactory factory, Runnable start) {
        EarlyWork {
            new TransactionTemplate(manager).executeWithoutResult(status -> start.run());
        }
    }

    @Test
    void underJtaATransactionDoesNotWaitForAFactoryThatStartsInTheBackground() {
        List<Runnable> starts = new ArrayList<>();
        var factory = declare(source(), Map.of());
        factory.setBootstrapExecutor(new TaskExecutorAdapter(starts::add));
        application(bank).withPropertyValues("verdict.compatibility=jta")
                .withBean(LocalContainerEntityManagerFactoryBean.class, () -> factory)
                .withBean(EarlyWork.class).withBean(Runnable.class, () -> () -> starts.remove(0).run())
                .run(context -> assertEquals(List.of(), starts));
    }

    @Test
    void aCalledServiceWritesWhatANativeSessionCommitsAndNothingElse() {
        nativeApplication(Map.of()).run(context -> {
            SessionFactory sessions = context.getBean("own", SessionFactory.class);
            shop.methods.run(() -> shop.call("grpc", bank, () -> {
                try (Session session = sessions.openSession()) {
                    session.beginTransaction();
                    session.find(Account.class, account).balance -= 5;
                    session.getTransaction().commit();
                }
                Account[] loaded = new Account[1];
                bank.methods.run(() -> loaded[0] = sessions.getCurrentSession().find(Account.class, account));
                loaded[0].balance = 0;
            }));
            assertEquals(95, bankData.balance(account));
        });
    }

    private static DataSource router() {
        var router = new AbstractRoutingDataSource() {
            @Override
            protected Object determineCurrentLookupKey() {
                return TenantsTest.TENANT.get();
            }
        };
        router.setTargetDataSources(Map.of("blue", shop.context.getBean("dataSource")));
        router.setDefaultTargetDataSource(source());
        router.afterPropertiesSet();
        return router;
    }

    @ParameterizedTest
    @CsvSource({"load, true", "red, false"})
    void aCalledServiceRefusesListenersThatWouldLoseTheRoutingKey(String step, boolean succeeds) {
        application(source(), Map.of()).withBean(DataSource.class, FactoriesTest::router)
                .run(context -> assertEquals(succeeds, observe(program(context), "write{ " + step + " after{ } }",
                        work -> shop.methods.run(() -> shop.call("grpc", bank, work))).hasSucceeded()));
    }

    @Test
    void aFlushGoesToTheDatabaseFromWhichTheEntityCame() {
        application(router(), Map.of()).run(context -> assertEquals(
                List.of("(1,1,\"change 2\")"), run(context, "write{ load change blue }", false).rows()));
    }

    @Test
    void besideASecondFactoryOnlyItsOwnStatementsHaveTheTenant() {
        SchemasTest.source = source();
        Function<DataSource, ApplicationContextRunner> both = tenants -> application(tenants, SchemasTest.SETTINGS)
                .withBean("master", LocalContainerEntityManagerFactoryBean.class, () -> declare(source(), Map.of()));
        both.apply(source()).run(context -> assertTrue(context.getStartupFailure().getMessage().contains("either")));
        both.apply(new DelegatingDataSource(source())).run(context -> {
            var manager = context.getBean(PlatformTransactionManager.class);
            var tenant = new JpaProgram(manager, context.getBean("own", EntityManagerFactory.class), null);
            var master = new JpaProgram(manager, context.getBean("master", EntityManagerFactory.class), null);
            Result result = observe(tenant, "load change sql", work -> new TransactionTemplate(manager)
                    .executeWithoutResult(status -> {
                        master.run("sql");
                        tenant.run("load");
                        work.run();
                        master.run("load change insert");
                    }));
            assertEquals(List.of("(1,1,\"change 3\")", "(2,0,sql)", "(4,0,)", "red(1,1,\"change 2\")", "red(3,0,sql)"),
                    result.rows());
        });
    }

    @Test
    void aTenantsPoolOutsideOfTransactionsIsRefused() {
        SchemasTest.source = pool;
        application(source(), SchemasTest.SETTINGS).run(context -> assertTrue(
                assertThrows(RuntimeException.class, () -> run(context, "write{ update }", false)).getMessage()
                        .contains("verdict.datasources")));
    }
}
