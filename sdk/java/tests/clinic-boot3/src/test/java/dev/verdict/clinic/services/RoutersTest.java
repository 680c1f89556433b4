package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.baomidou.dynamic.datasource.DynamicRoutingDataSource;
import com.baomidou.dynamic.datasource.annotation.DSTransactional;
import com.baomidou.dynamic.datasource.toolkit.DynamicDataSourceContextHolder;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import javax.sql.DataSource;
import org.apache.ibatis.annotations.Select;
import org.apache.ibatis.annotations.Update;
import org.apache.ibatis.session.SqlSessionFactory;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.mybatis.spring.SqlSessionFactoryBean;
import org.mybatis.spring.SqlSessionTemplate;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.context.annotation.Bean;
import org.springframework.dao.DataAccessException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/** Spring's routing data source, as RuoYi uses it, and that of dynamic-datasource. */
class RoutersTest extends ServicesBase {
    private static final String EACH_STATEMENT = "verdict.route-each-statement=true";

    interface Accounts {
        @Update("UPDATE account SET balance = balance + #{amount} WHERE id = #{id}")
        void add(int id, int amount);

        @Select("SELECT balance FROM account WHERE id = #{id}")
        int read(int id);
    }

    static class MyBatis {
        @Bean
        SqlSessionFactory sessions(DataSource source) throws Exception {
            var factory = new SqlSessionFactoryBean();
            factory.setDataSource(source);
            factory.getObject().getConfiguration().addMapper(Accounts.class);
            return factory.getObject();
        }
    }

    static class Orders {
        @DSTransactional
        public void place() {
        }
    }

    private static DataSource createRouter(boolean isSprings) {
        Map<String, DataSource> targets = Map.of("master", shop.context.getBean(DataSource.class),
                "bank", shop.context.getBean("bankDataSource", DataSource.class));
        if (!isSprings) {
            return new DynamicRoutingDataSource(List.of(() -> targets));
        }
        AbstractRoutingDataSource router = new AbstractRoutingDataSource() {
            @Override
            protected Object determineCurrentLookupKey() {
                return Objects.requireNonNullElse(DynamicDataSourceContextHolder.peek(), "master");
            }
        };
        router.setTargetDataSources(Map.copyOf(targets));
        return router;
    }

    private static ApplicationContextRunner application(boolean isSprings) {
        return FactoriesTest.application(shop).withBean(DataSource.class, () -> createRouter(isSprings));
    }

    private static void atBank(Runnable work) {
        DynamicDataSourceContextHolder.push("bank");
        try {
            work.run();
        } finally {
            DynamicDataSourceContextHolder.poll();
        }
    }

    @ParameterizedTest
    @ValueSource(booleans = {true, false})
    void twoDatabasesCommitOrRollBackTogether(boolean isSprings) throws Exception {
        bankData.sql("CREATE TABLE IF NOT EXISTS late (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)");
        application(isSprings).withPropertyValues(EACH_STATEMENT).withUserConfiguration(MyBatis.class).run(app -> {
            Accounts accounts = new SqlSessionTemplate(app.getBean(SqlSessionFactory.class)).getMapper(Accounts.class);
            var jdbc = new JdbcTemplate(app.getBean(DataSource.class));
            var method = new TransactionTemplate(app.getBean(PlatformTransactionManager.class));
            Runnable transfer = () -> method.executeWithoutResult(status -> {
                accounts.add(account, 2);
                atBank(() -> accounts.add(account, -5));
                accounts.add(account, 3);
                int atShop = accounts.read(account);
                atBank(() -> assertEquals(200 - atShop, accounts.read(account)));
            });
            assertThrows(DataAccessException.class, () -> method.executeWithoutResult(status -> {
                transfer.run();
                atBank(() -> jdbc.update("INSERT INTO late VALUES (1), (1)"));
            }));
            assertMoved(0);
            transfer.run();
            assertMoved(5);
            bank.methods.run(() -> bank.call("grpc", shop, transfer));
            assertMoved(10);
            method.executeWithoutResult(status -> TransactionSynchronizationManager.registerSynchronization(
                    new TransactionSynchronization() {
                        @Override
                        public void afterCommit() {
                            assertEquals(110, accounts.read(account));
                            atBank(() -> assertEquals(90, accounts.read(account)));
                        }
                    }));
        });
    }

    @ParameterizedTest
    @ValueSource(booleans = {true, false})
    void whatIsNotAtomicStopsTheStart(boolean isSprings) {
        application(isSprings).run(app -> assertTrue(app.getStartupFailure().getMessage().contains(EACH_STATEMENT)));
        var chosen = application(isSprings).withPropertyValues("verdict.route-each-statement=false");
        chosen.run(app -> assertNull(app.getStartupFailure()));
        chosen.withBean(Orders.class)
                .run(app -> assertTrue(app.getStartupFailure().getMessage().contains("Orders uses @DSTransactional")));
        chosen.withBean(Orders.class).withPropertyValues("verdict.allow-ds-transactional=true")
                .run(app -> assertNull(app.getStartupFailure()));
    }

    @Test
    void thePropertyIsRefusedWhereItWouldHaveNoEffect() {
        for (var each : List.of(application(true).withPropertyValues("verdict.compatibility=jta"),
                FactoriesTest.application(bank.context.getBean(DataSource.class), Map.of()))) {
            each.withPropertyValues(EACH_STATEMENT)
                    .run(app -> assertTrue(app.getStartupFailure().getMessage().contains("each-statement needs")));
        }
    }

    @Test
    void databasesOutsideOfTransactionsAreToldApart() {
        Map<String, DataSource> targets = Map.of("master", new DriverManagerDataSource("jdbc:h2:mem:FIRST"),
                "bank", new DriverManagerDataSource("jdbc:h2:mem:SECOND"));
        DataSource router = new DynamicRoutingDataSource(List.of(() -> targets)) {
            @Override
            public boolean isWrapperFor(Class<?> type) {
                // As if its default target were one of Verdict's.
                return true;
            }
        };
        JdbcTemplate jdbc = new JdbcTemplate(router);
        FactoriesTest.application(shop).withBean(DataSource.class, () -> router).withPropertyValues(EACH_STATEMENT).run(
                app -> new TransactionTemplate(app.getBean(PlatformTransactionManager.class)).execute(status -> {
                    assertEquals("FIRST", jdbc.queryForObject("SELECT DATABASE()", String.class));
                    atBank(() -> assertEquals("SECOND", jdbc.queryForObject("SELECT DATABASE()", String.class)));
                    return null;
                }));
    }
}
