package dev.verdict.peers;

import static java.util.concurrent.TimeUnit.SECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.servers.ArtemisServer;
import dev.verdict.servers.DatabaseServer;
import dev.verdict.testing.TestCluster;
import jakarta.jms.XAConnection;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.stream.Stream;
import javax.transaction.xa.XAResource;
import org.apache.activemq.artemis.jms.client.ActiveMQXAConnectionFactory;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;

/**
 * Kills the bank in the middle of five commits, deletes its folder and starts it again, with each manager. The managers
 * share the servers and use different accounts, so that their waits overlap. All recovery settings are the defaults.
 */
class CrashTest {
    /** Above the 300 seconds after which Atomikos presumes an abort. */
    private static final int LIMIT_SECONDS = Integer.getInteger("peers.limit", 420);
    private static final List<String> MANAGERS = List.of("atomikos", "narayana", "verdict");
    private static final int VERDICT_FORMAT = 1448232020;
    private static final long AMOUNT = 7;

    private record Crash(String manager, Stop stop, int account, long killedAt) {
        long secondsSince() {
            return Math.round((System.nanoTime() - killedAt) / 1e9);
        }
    }

    private final Deque<AutoCloseable> started = new ArrayDeque<>();
    private final List<Crash> crashes = new CopyOnWriteArrayList<>();
    private final Map<Crash, Long> secondsLocked = new HashMap<>();
    private final Map<String, BankProcess> successors = new HashMap<>();
    private volatile boolean haveAllCrashed;
    private DatabaseServer bank;
    private DatabaseServer shop;
    private ArtemisServer artemis;
    private TestCluster cluster;

    private <T extends AutoCloseable> T own(T part) {
        started.push(part);
        return part;
    }

    @AfterEach
    void stop() throws Exception {
        for (AutoCloseable part : started) {
            part.close();
        }
    }

    @Test
    @Timeout(1800)
    void verdictSettlesWhatALostInstanceLeaves(@TempDir Path folder) throws Exception {
        Map<String, Path> jars = new HashMap<>();
        for (String manager : MANAGERS) {
            jars.put(manager, BankProcess.build(manager, folder.resolve(manager)));
        }
        bank = own(DatabaseServer.postgres());
        shop = own(DatabaseServer.mariaDb());
        artemis = own(ArtemisServer.launch());
        cluster = own(TestCluster.start(3,
                "resources.payments = \"xa\"\n" + bank.nodeConfig("bank") + shop.nodeConfig("shop")));
        ExecutorService watcher = Executors.newSingleThreadExecutor();
        started.push(watcher::shutdownNow);
        Future<?> watching = watcher.submit(this::watchLocks);
        for (String manager : MANAGERS) {
            crashAndReplace(manager, jars.get(manager));
        }
        haveAllCrashed = true;
        watching.get();

        // The successors work. A transfer that fails late leaves nothing.
        bank.sql("INSERT INTO account VALUES (101, 100)");
        for (String manager : MANAGERS) {
            assertEquals(200, successors.get(manager).transfer(100, 1).get(60, SECONDS), manager);
            assertEquals(404, successors.get(manager).transfer(101, 1).get(60, SECONDS), manager);
        }
        List<String> messages = artemis.drain("payments");
        assertEquals(List.of(3L, 3L, 3L), readBooks(100, 1, messages));
        assertEquals(100, bank.balance(101));
        assertEquals(0, Collections.frequency(messages, "account 101 paid 1"));

        String table = formatTable(messages);
        System.out.println(table);
        Files.writeString(Path.of("target/crashes.md"), table);
        checkVerdict(messages);
    }

    private void crashAndReplace(String manager, Path jar) throws Exception {
        CommitProxy proxy = own(new CommitProxy());
        List<String> arguments = List.of(
                "--spring.datasource.url=" + viaProxy(bank, proxy), "--spring.datasource.username=postgres",
                "--shop.url=" + viaProxy(shop, proxy), "--spring.artemis.broker-url=" + artemis.url(),
                "--verdict.nodes=" + String.join(",", cluster.nodes()));
        BankProcess first = own(new BankProcess(jar, Path.of("target", manager + "-first.log"), arguments));
        first.awaitStarted();
        List<CommitProxy.Watched> commits = new ArrayList<>();
        for (Stop stop : Stop.values()) {
            CommitProxy.Watched commit = proxy.watchNext(stop);
            CompletableFuture<Integer> reply = first.transfer(account(manager, stop), AMOUNT);
            CompletableFuture.anyOf(commit.waiting, reply).get(60, SECONDS);
            assertTrue(commit.waiting.isDone(), manager + " did not prepare, see its log in target");
            commits.add(commit);
        }
        proxy.release();
        for (CommitProxy.Watched commit : commits) {
            commit.stopped.get(60, SECONDS);
        }
        long now = System.nanoTime();
        first.close();
        Stream.of(Stop.values()).forEach(stop -> crashes.add(new Crash(manager, stop, account(manager, stop), now)));
        successors.put(manager, own(new BankProcess(jar, Path.of("target", manager + "-next.log"), arguments)));
        successors.get(manager).awaitStarted();
    }

    private static String viaProxy(DatabaseServer server, CommitProxy proxy) throws Exception {
        return server.jdbcUrl().replace(":" + server.port(), ":" + proxy.forward(server.port()));
    }

    private static int account(String manager, Stop stop) {
        return 10 * (MANAGERS.indexOf(manager) + 1) + stop.ordinal();
    }

    /** Ends when nothing is locked or prepared, or when the last crash is as old as the limit. */
    private Void watchLocks() throws Exception {
        String unlocked = "SELECT id FROM account FOR UPDATE SKIP LOCKED";
        while (true) {
            boolean isComplete = haveAllCrashed;
            List<Crash> known = List.copyOf(crashes);
            List<String> free = bank.sql(unlocked);
            free.retainAll(shop.sql(unlocked));
            known.stream().filter(crash -> free.contains(Integer.toString(crash.account())))
                    .forEach(crash -> secondsLocked.putIfAbsent(crash, crash.secondsSince()));
            if (isComplete && (known.get(known.size() - 1).secondsSince() >= LIMIT_SECONDS
                    || secondsLocked.size() == known.size() && artemis.countPrepared() == 0)) {
                return null;
            }
            Thread.sleep(500);
        }
    }

    /** How often the transfer is in PostgreSQL, in MariaDB and in the queue. */
    private List<Long> readBooks(int account, long amount, List<String> messages) throws Exception {
        return List.of((100 - bank.balance(account)) / amount, (shop.balance(account) - 100) / amount,
                (long) Collections.frequency(messages, "account " + account + " paid " + amount));
    }

    private String formatTable(List<String> messages) throws Exception {
        StringBuilder table = new StringBuilder("| killed | Atomikos | Narayana | Verdict |\n|---|---|---|---|\n");
        for (Stop stop : Stop.values()) {
            table.append("| ").append(stop.label);
            for (Crash crash : crashes.stream().filter(each -> each.stop() == stop).toList()) {
                table.append(" | ").append(describe(crash, readBooks(crash.account(), AMOUNT, messages)));
            }
            table.append(" |\n");
        }
        return table + "\nPrepared at the end: " + bank.countPrepared() + " in PostgreSQL, " + shop.countPrepared()
                + " in MariaDB, " + artemis.countPrepared() + " in Artemis.\n";
    }

    private String describe(Crash crash, List<Long> books) {
        String wrong = "debits " + books.get(0) + ", credits " + books.get(1) + ", messages " + books.get(2);
        boolean addsUp = books.stream().distinct().count() == 1;
        if (!secondsLocked.containsKey(crash)) {
            return "still locked after " + LIMIT_SECONDS + " s" + (addsUp ? "" : "; so far " + wrong);
        }
        String outcome = books.get(0) == 0 ? "rolled back" : "committed";
        return secondsLocked.get(crash) + " s, " + (addsUp ? outcome : "**books wrong**: " + wrong);
    }

    private void checkVerdict(List<String> messages) throws Exception {
        for (Crash crash : crashes.stream().filter(each -> each.manager().equals("verdict")).toList()) {
            assertTrue(secondsLocked.containsKey(crash), crash + " is still locked");
            assertEquals(Collections.nCopies(3, crash.stop().isDecided() ? 1L : 0L),
                    readBooks(crash.account(), AMOUNT, messages), crash.toString());
        }
        assertEquals(List.of(), bank.sql("SELECT gid FROM pg_prepared_xacts WHERE gid LIKE 'verdict:%'"));
        assertEquals(0, Collections.frequency(shop.sql("XA RECOVER"), Integer.toString(VERDICT_FORMAT)));
        try (ActiveMQXAConnectionFactory factory = artemis.xaConnectionFactory();
                XAConnection connection = factory.createXAConnection()) {
            assertEquals(0, Stream.of(connection.createXASession().getXAResource().recover(XAResource.TMSTARTRSCAN))
                    .filter(xid -> xid.getFormatId() == VERDICT_FORMAT).count());
        }
    }
}
