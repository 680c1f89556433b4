package dev.verdict.spring.released;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.servers.DatabaseServer;
import dev.verdict.testing.TestCluster;
import jakarta.persistence.EntityManagerFactory;
import java.io.ByteArrayOutputStream;
import java.io.PrintStream;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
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

/** What the plain starter refuses is a warning with the starter of release 0.1.2. */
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
    @CsvSource({"1, SecondManager, local, local would commit", "2, OnlyManager, local, local has replaced",
        "3, Reports, transactionManager, reports would stay outside", "4, LocalJpa, local, local would commit",
        "5, Bank, transactionManager, no connection factory uses"})
    void itCommitsAndRollsBack(int account, String program, String manager, String warning) throws Exception {
        PrintStream console = System.out;
        ByteArrayOutputStream log = new ByteArrayOutputStream();
        System.setOut(new PrintStream(log));
        try (var app = new SpringApplicationBuilder(Programs.Bank.class)
                .sources(Class.forName(Programs.class.getName() + "$" + program)).web(WebApplicationType.NONE)
                .properties("url=" + bank.jdbcUrl(), "verdict.nodes=" + cluster.nodes().get(0),
                        "verdict.datasource.resource=bank", "verdict.jms.resource=unused", "logging.level.root=warn")
                .run()) {
            var method = new TransactionTemplate(app.getBean(manager, PlatformTransactionManager.class));
            method.executeWithoutResult(status -> debit(app, account));
            method.executeWithoutResult(status -> {
                debit(app, account);
                status.setRollbackOnly();
            });
        } finally {
            System.setOut(console);
        }
        assertEquals(95, bank.balance(account));
        assertTrue(log.toString().contains(warning), "no warning");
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
