package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.servers.DatabaseServer;
import java.sql.SQLException;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import javax.sql.DataSource;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.provider.jdbctemplate.JdbcTemplateLockProvider;
import net.javacrumbs.shedlock.spring.annotation.EnableSchedulerLock;
import net.javacrumbs.shedlock.spring.annotation.SchedulerLock;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.dao.DataAccessException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.support.incrementer.MySQLMaxValueIncrementer;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.transaction.UnexpectedRollbackException;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionTemplate;

/** Libraries that run a local transaction of their own within the application's. */
class LocalManagersTest extends ServicesBase {
    private final DataSource pool = shop.context.getBean(DataSource.class);
    private final JdbcTemplate jdbc = new JdbcTemplate(pool);

    /** The lock is taken within the transaction. */
    @EnableTransactionManagement(order = 0)
    @EnableSchedulerLock(defaultLockAtMostFor = "1m")
    static class Jobs {
        @SchedulerLock(name = "job")
        @Transactional
        public void run(Runnable work) {
            work.run();
        }
    }

    private void credit() {
        jdbc.update("UPDATE account SET balance = balance + 5 WHERE id = ?", account);
    }

    @ParameterizedTest
    @CsvSource({"false, false", "false, true", "true, false"})
    void shedLockCommitsItsLockAlone(boolean hasJpa, boolean isInSecondDatabase) throws Exception {
        DatabaseServer locks = isInSecondDatabase ? bankData : shopData;
        locks.sql("DROP TABLE IF EXISTS shedlock");
        locks.sql("CREATE TABLE shedlock (name varchar(64) PRIMARY KEY, lock_until timestamp(3) NULL, "
                + "locked_at timestamp(3) NULL, locked_by text)");
        DataSource source = isInSecondDatabase ? shop.context.getBean("bankDataSource", DataSource.class) : pool;
        var application = FactoriesTest.application(shop).withBean(DataSource.class, () -> pool)
                .withBean(LockProvider.class, () -> new JdbcTemplateLockProvider(new JdbcTemplate(source)))
                .withUserConfiguration(Jobs.class);
        if (hasJpa) {
            application = application.withBean(LocalContainerEntityManagerFactoryBean.class,
                    () -> FactoriesTest.declare(pool, Map.of()));
        }
        application.run(app -> {
            Jobs jobs = app.getBean(Jobs.class);
            assertThrows(ArithmeticException.class, () -> jobs.run(() -> {
                credit();
                throw new ArithmeticException();
            }));
            assertEquals(List.of("job"), locks.sql("SELECT name FROM shedlock"));
            jobs.run(() -> {
                credit();
                CompletableFuture.runAsync(() -> jobs.run(this::credit), task -> new Thread(task).start()).join();
            });
        });
        assertEquals(105, shopData.balance(account));
    }

    @Test
    void aRequiredBlockJoins() throws Exception {
        var local = new TransactionTemplate(new DataSourceTransactionManager(pool));
        assertThrows(UnexpectedRollbackException.class, () -> shop.methods.run(() -> {
            local.executeWithoutResult(status -> credit());
            local.executeWithoutResult(status -> status.setRollbackOnly());
        }));
        assertEquals(100, shopData.balance(account));
        shop.methods.run(() -> {
            local.executeWithoutResult(status -> credit());
            shop.methods.runAlone(() -> assertEquals(100,
                    jdbc.queryForObject("SELECT balance FROM account WHERE id = ?", int.class, account)));
        });
        assertEquals(105, shopData.balance(account));
    }

    @Test
    void aSequenceInATableOutlivesARollback() throws Exception {
        shopData.sql("CREATE TABLE ids AS SELECT 0 AS id");
        var ids = new MySQLMaxValueIncrementer(pool, "ids", "id");
        assertThrows(ArithmeticException.class, () -> shop.methods.run(() -> {
            credit();
            assertEquals(1, ids.nextLongValue());
            throw new ArithmeticException();
        }));
        bank.methods.run(() -> bank.call("http", shop, () -> assertEquals(2, ids.nextLongValue())));
        assertMoved(0);
    }

    @Test
    void truncateIsRefusedWithTheRemedy() {
        var error = assertThrows(DataAccessException.class,
                () -> shop.methods.run(() -> jdbc.execute("TRUNCATE TABLE account")));
        assertEquals(1399, ((SQLException) error.getCause()).getErrorCode());
        assertTrue(error.getMostSpecificCause().getMessage().contains("use DELETE"), error::toString);
    }
}
