package dev.verdict.spring.released;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.servers.DatabaseServer;
import dev.verdict.testing.TestCluster;
import jakarta.persistence.EntityManagerFactory;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.orm.jpa.SharedEntityManagerCreator;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

/** Programs that are not atomic stop the start under JTA too, and run unchanged once a property accepts that. */
@Timeout(120)
class ReleasedProgramsTest {
    private static DatabaseServer bank;
    private static TestCluster cluster;

    @BeforeAll
    static void start() throws Exception {
        bank = DatabaseServer.postgres();
        cluster = TestCluster.start(1, bank.nodeConfig("bank"));
    }

    @AfterAll
    static void stop() throws Exception {
        cluster.close();
        bank.close();
    }

    @ParameterizedTest
    @CsvSource({"1, SecondManager, local, local would commit, local-transaction-managers=local",
        "2, OnlyManager, local, local would commit, local-transaction-managers=local",
        "3, Reports, transactionManager, reports would stay outside, non-transactional-data-sources=reports",
        "4, LocalJpa, local, local would commit, local-transaction-managers=local"})
    void itRunsOnlyWithItsProperty(int account, String program, String manager, String problem, String property)
            throws Exception {
        assertRefused(problem, application(program));
        try (var app = application(program).run("--verdict." + property)) {
            var method = new TransactionTemplate(app.getBean(manager, PlatformTransactionManager.class));
            method.executeWithoutResult(status -> debit(app, account));
            method.executeWithoutResult(status -> {
                debit(app, account);
                status.setRollbackOnly();
            });
        }
        assertEquals(95, bank.balance(account));
    }

    @Test
    void unusedBrokerStopsTheStart() throws Exception {
        assertRefused("no connection factory uses", application("Bank").properties("verdict.jms.resource=unused"));
    }

    private static SpringApplicationBuilder application(String program) throws ClassNotFoundException {
        return new SpringApplicationBuilder(Programs.Bank.class)
                .sources(Class.forName(Programs.class.getName() + "$" + program)).web(WebApplicationType.NONE)
                .properties("url=" + bank.jdbcUrl(), "verdict.nodes=" + cluster.nodes().get(0),
                        "verdict.datasource.resource=bank", "logging.level.root=off");
    }

    private static void assertRefused(String problem, SpringApplicationBuilder application) {
        String text = assertThrows(IllegalStateException.class, application::run).getMessage();
        assertTrue(text.contains(problem), text);
    }

    private static void debit(BeanFactory app, int account) {
        EntityManagerFactory factory = app.getBeanProvider(EntityManagerFactory.class).getIfAvailable();
        new JdbcTemplate(app.getBean(DataSource.class))
                .update("UPDATE account SET balance = balance - ? WHERE id = ?", factory == null ? 5 : 2, account);
        if (factory != null) {
            SharedEntityManagerCreator.createSharedEntityManager(factory).find(Programs.Account.class, account)
                    .balance -= 3;
        }
    }
}
