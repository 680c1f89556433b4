package dev.verdict.peers;

import com.arjuna.ats.jta.common.jtaPropertyManager;
import com.atomikos.jdbc.AtomikosDataSourceBean;
import dev.verdict.Verdict;
import dev.verdict.jta.VerdictDataSource;
import dev.verdict.jta.VerdictTransactionManager;
import io.agroal.api.AgroalDataSource;
import io.agroal.api.configuration.supplier.AgroalDataSourceConfigurationSupplier;
import io.agroal.narayana.NarayanaTransactionIntegration;
import jakarta.transaction.TransactionManager;
import java.io.PrintStream;
import java.net.URI;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ThreadLocalRandom;
import java.util.logging.Level;
import java.util.logging.Logger;
import java.util.stream.IntStream;
import javax.sql.DataSource;
import javax.sql.XADataSource;
import org.mariadb.jdbc.MariaDbDataSource;
import org.postgresql.xa.PGXADataSource;

/**
 * Closed load of transfers on one manager, for {@code benches/peers/run.py}. Prints one line of JSON. The peers
 * keep their logs in the working directory.
 */
public final class Rate {
    private static final int SHARED_ACCOUNTS = 10;

    /** {@code moved} is what the bank has paid to the shop. */
    private record Run(long began, long ended, int moved) {
    }

    private final Map<String, String> options;
    private final int threads;
    private final boolean sharesRows;
    private final TransactionManager manager;
    private final DataSource bank;
    private final DataSource shop;

    private Rate(Map<String, String> options) throws Exception {
        this.options = options;
        threads = Integer.parseInt(options.get("--clients"));
        sharesRows = options.getOrDefault("--work", "").endsWith("-shared");
        Path folder = Path.of("").toAbsolutePath();
        manager = switch (options.get("--system")) {
            case "Narayana" -> Peers.startNarayana(folder);
            case "Atomikos" -> Peers.startAtomikos(folder);
            default -> VerdictTransactionManager.builder(Verdict.builder().ignoreEnvironment()
                    .nodes(List.of(options.get("--nodes").split(","))).build())
                    .nameBranches(!options.get("--system").equals("Verdict without names")).build();
        };
        PGXADataSource postgres = new PGXADataSource();
        String bankUrl = jdbcUrl("postgresql", options.get("--postgres"));
        postgres.setUrl(bankUrl);
        bank = pool("bank", postgres, bankUrl);
        String shopUrl = options.get("--mariadb").isEmpty() ? null : jdbcUrl("mariadb", options.get("--mariadb"));
        shop = shopUrl == null ? bank : pool("shop", new MariaDbDataSource(shopUrl), shopUrl);
    }

    public static void main(String[] arguments) {
        Logger.getLogger("").setLevel(Level.WARNING);
        // Atomikos greets on the standard output.
        PrintStream result = System.out;
        System.setOut(System.err);
        Map<String, String> options = new HashMap<>();
        for (int at = 0; at < arguments.length; at += 2) {
            options.put(arguments[at], arguments[at + 1]);
        }
        int status = 0;
        try {
            result.println(new Rate(options).measure());
        } catch (Exception error) {
            error.printStackTrace();
            status = 1;
        }
        // The peers leave threads that would keep the JVM alive.
        System.exit(status);
    }

    private String jdbcUrl(String kind, String url) {
        URI uri = URI.create(url);
        String lockTimeout = kind.equals("postgresql") ? "&options=-c%20lock_timeout=5s"
                : "&sessionVariables=innodb_lock_wait_timeout=5";
        boolean needsTimeout = sharesRows && !(manager instanceof VerdictTransactionManager);
        return "jdbc:" + kind + "://" + uri.getHost() + ":" + uri.getPort() + uri.getPath()
                + "?user=" + uri.getUserInfo() + (needsTimeout ? lockTimeout : "");
    }

    private long nanos(String option) {
        return Duration.parse("PT" + options.get(option)).toNanos();
    }

    private String measure() throws Exception {
        long start = System.nanoTime() + nanos("--warm-up");
        long end = start + nanos("--duration");
        List<Callable<List<Run>>> tellers = IntStream.range(0, threads)
                .<Callable<List<Run>>>mapToObj(account -> () -> transferUntil(end, account)).toList();
        List<Run> runs = new ArrayList<>();
        for (Future<List<Run>> teller : Executors.newFixedThreadPool(threads).invokeAll(tellers)) {
            runs.addAll(teller.get());
        }
        long[] times = runs.stream().filter(run -> start < run.ended && run.ended <= end)
                .mapToLong(run -> run.ended - run.began).sorted().toArray();
        return String.format(Locale.ROOT,
                "{\"rate\": %f, \"failed\": 0, \"total\": %d, \"moved\": %d, \"latency_ms\": {\"p99\": %f}}",
                1e9 * times.length / (end - start), runs.size(), runs.stream().mapToInt(Run::moved).sum(),
                times.length == 0 ? 0 : times[(int) (times.length * 0.99)] / 1e6);
    }

    private List<Run> transferUntil(long end, int account) throws Exception {
        List<Run> runs = new ArrayList<>();
        int payer = options.getOrDefault("--work", "").endsWith("-hot") ? 0 : account;
        for (long began = System.nanoTime(); began < end; began = System.nanoTime()) {
            int moved = sharesRows ? transferShared(end) : transfer(bank, payer, shop, threads + account);
            runs.add(new Run(began, System.nanoTime(), moved));
        }
        return runs;
    }

    private int transfer(DataSource from, int payer, DataSource to, int payee) throws Exception {
        manager.begin();
        add(from, payer, -1);
        add(to, payee, 1);
        manager.commit();
        return from == bank ? 1 : -1;
    }

    /** Repeats one transfer until it commits, or the measurement ends. All managers make the same pauses. */
    private int transferShared(long end) throws Exception {
        ThreadLocalRandom random = ThreadLocalRandom.current();
        DataSource from = random.nextBoolean() ? bank : shop;
        int payer = random.nextInt(SHARED_ACCOUNTS);
        int payee = random.nextInt(SHARED_ACCOUNTS);
        Callable<Integer> work = () -> System.nanoTime() > end ? 0
                : transfer(from, payer, from == bank ? shop : bank, payee);
        if (manager instanceof VerdictTransactionManager verdict) {
            return verdict.retrying(Integer.MAX_VALUE, work::call);
        }
        for (int attempt = 1;; attempt++) {
            try {
                return work.call();
            } catch (SQLException error) {
                manager.rollback();
                if (!String.valueOf(error.getSQLState()).matches("55P03|40...") && error.getErrorCode() != 1205) {
                    throw error;
                }
                Thread.sleep(random.nextLong(Math.min(1000, 10 << Math.min(attempt, 7)) + 1));
            }
        }
    }

    private static void add(DataSource database, int account, long amount) throws SQLException {
        try (Connection connection = database.getConnection(); PreparedStatement update =
                connection.prepareStatement("UPDATE account SET balance = balance + ? WHERE id = ?")) {
            update.setLong(1, amount);
            update.setInt(2, account);
            update.executeUpdate();
        }
    }

    private DataSource pool(String name, XADataSource source, String url) throws SQLException {
        if (manager instanceof VerdictTransactionManager verdict) {
            return VerdictDataSource.builder(verdict, name, source).minSize(threads).maxSize(threads).build();
        }
        if (options.get("--system").equals("Atomikos")) {
            AtomikosDataSourceBean pool = new AtomikosDataSourceBean();
            pool.setUniqueResourceName(name);
            pool.setXaDataSource(source);
            pool.setPoolSize(threads);
            pool.init();
            return pool;
        }
        // Agroal, as in Quarkus and beneath Verdict's data source.
        AgroalDataSourceConfigurationSupplier settings = new AgroalDataSourceConfigurationSupplier();
        settings.connectionPoolConfiguration().initialSize(threads).minSize(threads).maxSize(threads)
                .transactionIntegration(new NarayanaTransactionIntegration(manager,
                        jtaPropertyManager.getJTAEnvironmentBean().getTransactionSynchronizationRegistry()))
                .connectionFactoryConfiguration().connectionProviderClass(source.getClass()).jdbcUrl(url);
        return AgroalDataSource.from(settings);
    }
}
