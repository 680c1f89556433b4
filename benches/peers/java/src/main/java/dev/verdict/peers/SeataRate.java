package dev.verdict.peers;

import com.zaxxer.hikari.HikariDataSource;
import io.seata.core.context.RootContext;
import io.seata.rm.RMClient;
import io.seata.rm.datasource.DataSourceProxy;
import io.seata.rm.datasource.xa.DataSourceProxyXA;
import io.seata.tm.TMClient;
import io.seata.tm.api.GlobalTransaction;
import io.seata.tm.api.GlobalTransactionContext;
import java.sql.SQLException;
import java.util.Map;
import javax.sql.DataSource;

/** The transfers of {@link Rate} in Seata's mode XA or AT. Its class path must have Seata's two files of settings. */
public final class SeataRate implements ClosedLoad.Bank {
    private static final String GROUP = "default_tx_group";
    private static final int TIMEOUT_MILLIS = 60_000;
    /** The second phase takes connections of its own. */
    private static final int SPARE_CONNECTIONS = 8;

    private final Options options;
    private final DataSource bank;
    private final DataSource shop;

    private SeataRate(Options options) {
        this.options = options;
        String application = options.get("--serve").isEmpty() ? "bank" : "shop";
        TMClient.init(application, GROUP);
        RMClient.init(application, GROUP);
        bank = pool("postgresql", "--postgres");
        shop = pool("mariadb", "--mariadb");
    }

    public static void main(String[] arguments) {
        Options options = new Options(arguments);
        ClosedLoad.run(options, () -> new SeataRate(options));
    }

    @Override
    public int transfer(int thread, long end) throws Exception {
        GlobalTransaction transaction = GlobalTransactionContext.createNew();
        transaction.begin(TIMEOUT_MILLIS, "transfer");
        ClosedLoad.add(bank, options.payer(thread), -1);
        int payee = options.threads() + thread;
        if (shop == null) {
            Shop.credit(options, payee, Map.of(RootContext.KEY_XID, transaction.getXid()));
        } else {
            ClosedLoad.add(shop, payee, 1);
        }
        transaction.commit();
        return 1;
    }

    @Override
    public void credit(Shop.Request request) throws SQLException {
        RootContext.bind(request.headers().getFirst(RootContext.KEY_XID));
        ClosedLoad.add(shop, request.account(), 1);
        RootContext.unbind();
    }

    /** Null if the other process has this database. */
    private DataSource pool(String kind, String option) {
        if (options.get(option).isEmpty()) {
            return null;
        }
        HikariDataSource pool = new HikariDataSource();
        pool.setJdbcUrl(options.jdbcUrl(kind, option));
        pool.setMaximumPoolSize(options.threads() + SPARE_CONNECTIONS);
        return options.get("--system").endsWith("XA") ? new DataSourceProxyXA(pool) : new DataSourceProxy(pool);
    }
}
