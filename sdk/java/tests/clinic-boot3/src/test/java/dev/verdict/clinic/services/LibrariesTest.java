package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assumptions.assumeFalse;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import javax.sql.DataSource;
import org.apache.ibatis.annotations.Update;
import org.junit.jupiter.api.Test;
import org.mybatis.spring.SqlSessionFactoryBean;
import org.mybatis.spring.SqlSessionTemplate;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.core.SpringVersion;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.jdbc.datasource.SingleConnectionDataSource;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/** Libraries that draw conclusions from a connection, or manage it themselves. */
class LibrariesTest extends ServicesBase {
    private final DataSource pool = bank.context.getBean(DataSource.class);

    interface Accounts {
        @Update("UPDATE account SET balance = balance - 5 WHERE id = #{id}")
        void debit(int id);
    }

    private static Accounts mapper(DataSource source) throws Exception {
        var factory = new SqlSessionFactoryBean();
        factory.setDataSource(source);
        factory.getObject().getConfiguration().addMapper(Accounts.class);
        return new SqlSessionTemplate(factory.getObject()).getMapper(Accounts.class);
    }

    private static void inTransaction(BeanFactory beans, Runnable work) {
        new TransactionTemplate(beans.getBean(PlatformTransactionManager.class))
                .executeWithoutResult(status -> work.run());
    }

    @Test
    void myBatisJoinsACallOutsideOfMethods() throws Exception {
        Accounts accounts = mapper(pool);
        WrappersTest.callBank(() -> accounts.debit(account));
        assertThrows(ArithmeticException.class, () -> shop.methods.run(() -> {
            shop.call("http", bank, () -> accounts.debit(account));
            throw new ArithmeticException();
        }));
        assertEquals(95, bankData.balance(account));
    }

    @Test
    void myBatisNeedsNoTaskDecoratorButAListenerDoes() throws Exception {
        ThreadLocal<String> tenant = new ThreadLocal<>();
        DataSource source = new DelegatingDataSource(pool) {
            @Override
            public Connection getConnection() throws SQLException {
                Connection connection = super.getConnection();
                connection.setSchema(tenant.get());
                return connection;
            }
        };
        Accounts accounts = mapper(source);
        WrappersTest.withoutJpa(source).run(app -> {
            Consumer<Runnable> call = work -> WrappersTest.callBank(() -> {
                tenant.set("public");
                inTransaction(app, work);
            });
            call.accept(() -> accounts.debit(account));
            var refusal = assertThrows(RuntimeException.class, () -> call.accept(() ->
                    TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() { })));
            assertTrue(refusal.getMessage().contains("TaskDecorator"), refusal::getMessage);
        });
        assertEquals(95, bankData.balance(account));
    }

    @Test
    void aTransactionsConnectionIsRefusedOutsideOfIt() {
        Consumer<BeanFactory> check = app -> inTransaction(app, () -> {
            Connection connection = DataSourceUtils.getConnection(pool);
            Runnable use = () -> assertThrows(SQLException.class, connection::createStatement);
            CompletableFuture.runAsync(use, task -> new Thread(task).start()).join();
            bank.methods.runAlone(use);
        });
        check.accept(bank.context);
        WrappersTest.withoutJpa(pool).run(check::accept);
    }

    @Test
    void aLazyProxyRollsBackAfterItsFirstUseInATransaction() throws Exception {
        assumeFalse(SpringVersion.getVersion().startsWith("6.0"), "it cannot work with JTA");
        DataSource lazy = new LazyConnectionDataSourceProxy(pool);
        Accounts accounts = mapper(lazy);
        WrappersTest.withoutJpa(lazy).run(app -> inTransaction(app, () -> accounts.debit(account)));
        try (Connection connection = lazy.getConnection()) {
            connection.setAutoCommit(false);
            connection.createStatement().execute("DELETE FROM account WHERE id = " + account);
            connection.rollback();
        }
        assertEquals(95, bankData.balance(account));
    }

    @Test
    void aWrapperThatKeepsTheConnectionForItsOwnCommitIsRefused() throws Exception {
        DataSource source = new DelegatingDataSource(pool) {
            @Override
            public Connection getConnection() throws SQLException {
                return new SingleConnectionDataSource(super.getConnection(), true).getConnection();
            }
        };
        Accounts accounts = mapper(source);
        WrappersTest.withoutJpa(source).run(app -> {
            var refusal = assertThrows(RuntimeException.class, () -> inTransaction(app, () -> accounts.debit(account)));
            assertTrue(NestedExceptionUtils.getMostSpecificCause(refusal).getMessage().contains("@DSTransactional"));
        });
        assertEquals(100, bankData.balance(account));
    }
}
