package dev.verdict.peers;

import com.arjuna.ats.jta.common.jtaPropertyManager;
import com.atomikos.jdbc.AtomikosDataSourceBean;
import dev.verdict.Verdict;
import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.OutgoingCall;
import dev.verdict.jta.VerdictDataSource;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.quarkus.internal.NarayanaHost;
import io.agroal.api.AgroalDataSource;
import io.agroal.api.configuration.supplier.AgroalDataSourceConfigurationSupplier;
import io.agroal.narayana.NarayanaTransactionIntegration;
import jakarta.transaction.TransactionManager;
import java.nio.file.Path;
import java.sql.SQLException;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ThreadLocalRandom;
import javax.sql.DataSource;
import javax.sql.XADataSource;
import org.mariadb.jdbc.MariaDbDataSource;
import org.postgresql.xa.PGXADataSource;

/**
 * Closed load of transfers on one manager, for {@code benches/peers/run.py}. Prints one line of JSON. The peers
 * keep their logs in the working directory.
 */
public final class Rate implements ClosedLoad.Bank {
    private static final int SHARED_ACCOUNTS = 10;

    private final Options options;
    private final int threads;
    private final boolean sharesRows;
    private final TransactionManager manager;
    private final DataSource bank;
    private final DataSource shop;
    /** Null for the peers. */
    private VerdictTransactionManager verdict;

    private Rate(Options options) throws Exception {
        this.options = options;
        threads = options.threads();
        sharesRows = options.get("--work").endsWith("-shared");
        Path folder = Path.of("").toAbsolutePath();
        manager = switch (options.get("--system")) {
            case "Narayana" -> Peers.startNarayana(folder);
            case "Atomikos" -> Peers.startAtomikos(folder);
            case "Verdict as in Quarkus" -> {
                verdict = new NarayanaHost(settings()).manager();
                yield Peers.startNarayana(folder);
            }
            default -> {
                verdict = settings().build();
                yield verdict;
            }
        };
        bank = options.get("--postgres").isEmpty() ? null : openBank();
        String shopUrl = options.get("--mariadb").isEmpty() ? null : jdbcUrl("mariadb", "--mariadb");
        shop = shopUrl == null ? bank : pool("shop", new MariaDbDataSource(shopUrl), shopUrl);
    }

    private VerdictTransactionManager.Builder settings() {
        return VerdictTransactionManager.builder(Verdict.builder().ignoreEnvironment()
                .nodes(List.of(options.get("--nodes").split(","))).build())
                .nameBranches(!options.get("--system").equals("Verdict without names"));
    }

    private DataSource openBank() throws SQLException {
        PGXADataSource postgres = new PGXADataSource();
        String url = jdbcUrl("postgresql", "--postgres");
        postgres.setUrl(url);
        return pool("bank", postgres, url);
    }

    public static void main(String[] arguments) {
        Options options = new Options(arguments);
        ClosedLoad.run(options, () -> new Rate(options));
    }

    private String jdbcUrl(String kind, String option) {
        String lockTimeout = kind.equals("postgresql") ? "&options=-c%20lock_timeout=5s"
                : "&sessionVariables=innodb_lock_wait_timeout=5";
        boolean needsTimeout = sharesRows && verdict == null;
        return options.jdbcUrl(kind, option) + (needsTimeout ? lockTimeout : "");
    }

    @Override
    public int transfer(int thread, long end) throws Exception {
        if (sharesRows) {
            return transferShared(end);
        }
        if (options.get("--service").isEmpty()) {
            return transfer(bank, options.payer(thread), shop, threads + thread);
        }
        manager.begin();
        ClosedLoad.add(bank, thread, -1);
        OutgoingCall call = OutgoingCall.begin(verdict, "shop").orElseThrow();
        call.end(Shop.credit(options, threads + thread, call.headers()).getHeaderField(IncomingCall.VOTES));
        manager.commit();
        return 1;
    }

    private int transfer(DataSource from, int payer, DataSource to, int payee) throws Exception {
        manager.begin();
        ClosedLoad.add(from, payer, -1);
        ClosedLoad.add(to, payee, 1);
        manager.commit();
        return from == bank ? 1 : -1;
    }

    @Override
    public void credit(Shop.Request request) throws SQLException {
        IncomingCall call = IncomingCall.join(verdict, request.headers()::get);
        if (call.refusal().isEmpty()) {
            ClosedLoad.add(shop, request.account(), 1);
        }
        request.replyHeaders().set(IncomingCall.VOTES, call.prepare());
    }

    /** Repeats one transfer until it commits, or the measurement ends. All managers make the same pauses. */
    private int transferShared(long end) throws Exception {
        ThreadLocalRandom random = ThreadLocalRandom.current();
        DataSource from = random.nextBoolean() ? bank : shop;
        int payer = random.nextInt(SHARED_ACCOUNTS);
        int payee = random.nextInt(SHARED_ACCOUNTS);
        Callable<Integer> work = () -> System.nanoTime() > end ? 0
                : transfer(from, payer, from == bank ? shop : bank, payee);
        if (verdict != null) {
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

    private DataSource pool(String name, XADataSource source, String url) throws SQLException {
        if (verdict != null) {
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
