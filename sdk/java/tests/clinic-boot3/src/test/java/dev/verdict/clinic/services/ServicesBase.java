package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.Verdict;
import dev.verdict.clinic.Servers;
import dev.verdict.servers.Await;
import dev.verdict.servers.DatabaseServer;
import dev.verdict.testing.TestCluster;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Timeout;
import org.springframework.boot.SpringApplication;

/** A bank on PostgreSQL, a shop on MariaDB, and a node with default timeouts. Each test has an account in both. */
@Timeout(120)
public abstract class ServicesBase {
    protected static DatabaseServer bankData;
    protected static DatabaseServer shopData;
    protected static Service bank;
    protected static Service shop;
    protected static Verdict client;
    private static TestCluster cluster;
    private static int lastAccount;

    protected int account;

    /** They end with this JVM. */
    @BeforeAll
    static void startOnce() throws Exception {
        if (cluster != null) {
            return;
        }
        bankData = Servers.createDatabase("postgres", "services");
        shopData = Servers.createDatabase("mariadb", "services");
        for (DatabaseServer each : List.of(bankData, shopData)) {
            each.sql("CREATE TABLE account (id int PRIMARY KEY, balance bigint CHECK (balance >= 0))");
        }
        cluster = TestCluster.start(1,
                bankData.nodeConfig("bank") + shopData.nodeConfig("shop") + "resources.stop = 'xa'");
        bank = SpringApplication.run(Service.class, arguments("bank", "--server.port=0")).getBean(Service.class);
        shop = SpringApplication.run(Service.class, arguments("shop", "--server.port=0",
                "--verdict.datasources.bank.url=" + bankData.jdbcUrl())).getBean(Service.class);
        client = bank.context.getBean(Verdict.class);
        SpringApplication.getShutdownHandlers().add(cluster::close);
    }

    protected static String[] arguments(String resource, String... more) {
        return Stream.concat(Stream.of("--spring.config.name=none", "--spring.main.banner-mode=off",
                "--logging.level.root=warn", "--spring.flyway.enabled=false", "--server.address=127.0.0.1",
                "--spring.datasource.url=" + (resource.equals("bank") ? bankData : shopData).jdbcUrl(),
                "--verdict.nodes=" + cluster.nodes().get(0), "--verdict.datasource.resource=" + resource,
                "--verdict.join-http-calls=true"), Stream.of(more)).toArray(String[]::new);
    }

    protected static int openAccount() throws Exception {
        String insert = "INSERT INTO account VALUES (" + ++lastAccount + ", 100)";
        bankData.sql(insert);
        shopData.sql(insert);
        return lastAccount;
    }

    @BeforeEach
    void chooseAccount() throws Exception {
        account = openAccount();
    }

    protected static UUID xidAt(Service service) {
        return (UUID) service.manager.synchronizationRegistry().getTransactionKey();
    }

    /** Waits until nothing is left, which must come long before any timeout. */
    protected void assertMoved(int amount) throws Exception {
        long since = System.nanoTime();
        Await.until("all has ended", () -> bankData.countPrepared() + shopData.countPrepared()
                + bank.manager.activeTransactions() + shop.manager.activeTransactions() == 0
                && bankData.isUnlocked(account) && shopData.isUnlocked(account));
        assertTrue(System.nanoTime() - since < TimeUnit.SECONDS.toNanos(20));
        assertEquals(100 - amount, bankData.balance(account));
        assertEquals(100 + amount, shopData.balance(account));
    }
}
