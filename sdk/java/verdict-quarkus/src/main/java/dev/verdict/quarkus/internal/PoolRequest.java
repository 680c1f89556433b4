package dev.verdict.quarkus.internal;

import dev.verdict.jta.VerdictDataSource;
import dev.verdict.jta.internal.Proxies;
import dev.verdict.quarkus.VerdictConfig;
import io.agroal.api.AgroalDataSource;
import io.agroal.api.AgroalDataSourceListener;
import io.agroal.api.configuration.AgroalConnectionPoolConfiguration;
import io.agroal.api.configuration.AgroalDataSourceConfiguration;
import io.agroal.api.configuration.AgroalDataSourceConfiguration.DataSourceImplementation;
import io.agroal.narayana.NarayanaTransactionIntegration;
import io.quarkus.arc.Arc;
import io.quarkus.datasource.common.runtime.DataSourceUtil;
import io.quarkus.narayana.jta.QuarkusTransaction;
import io.quarkus.runtime.configuration.ConfigurationException;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Collection;
import javax.sql.DataSource;
import javax.sql.XAConnection;
import javax.sql.XADataSource;

/**
 * Quarkus makes one of these where it would construct a pool, with all the settings that it has gathered. It then
 * adds its interceptors, metrics and traces to the pool that {@link #open} returns.
 */
public final class PoolRequest {
    private final AgroalDataSourceConfiguration settings;
    private final AgroalDataSourceListener[] listeners;

    public PoolRequest(AgroalDataSourceConfiguration settings, AgroalDataSourceListener... listeners) {
        this.settings = settings;
        this.listeners = listeners;
    }

    /** A data source with {@code transactions=disabled} stays Quarkus's own. */
    public AgroalDataSource open(String name) {
        if (!(settings.connectionPoolConfiguration().transactionIntegration()
                instanceof NarayanaTransactionIntegration)) {
            return new io.agroal.pool.DataSource(settings, listeners);
        }
        // The first user may be in a transaction, which the checks of the database must not join.
        return QuarkusTransaction.suspendingExisting().call(() -> {
            try {
                return adapt(build(name));
            } catch (SQLException | IllegalArgumentException | IllegalStateException error) {
                throw new ConfigurationException(
                        "the data source " + name + " cannot commit through Verdict: " + error.getMessage(), error);
            }
        });
    }

    private VerdictDataSource build(String name) throws SQLException {
        if (settings.dataSourceImplementation() == DataSourceImplementation.AGROAL_POOLLESS) {
            throw new IllegalArgumentException("remove jdbc.pooling-enabled=false. With jdbc.flush-on-close=true, the "
                    + "pool keeps no connection either");
        }
        VerdictConfig config = Arc.container().select(VerdictConfig.class).get();
        boolean isDefault = DataSourceUtil.isDefault(name);
        VerdictConfig.Database own = isDefault ? config.datasource() : config.datasources().get(name);
        AgroalConnectionPoolConfiguration pool = settings.connectionPoolConfiguration();
        XADataSource driver = DriverSource.open(pool.connectionFactoryConfiguration());
        String resource = own.resource().orElse(name);
        if (isDefault && own.resource().isEmpty()) {
            resource = config.testMode() ? "default" : readDatabaseName(driver);
        }
        NarayanaHost host = Arc.container().select(NarayanaHost.class).get();
        try {
            VerdictDataSource.Builder builder = VerdictDataSource.builder(host.manager(), resource, driver)
                    .adopt(pool, listeners).guardCommit(own.guardCommit());
            own.identity().ifPresent(builder::identity);
            return builder.build();
        } catch (IllegalArgumentException | IllegalStateException error) {
            String property = isDefault ? "verdict.datasource.resource" : "verdict.datasources." + name + ".resource";
            String remedy = "If its name in the cluster is not " + resource + ", set " + property;
            throw new IllegalStateException(error.getMessage() + ". " + remedy, error);
        }
    }

    private static String readDatabaseName(XADataSource driver) throws SQLException {
        XAConnection session = driver.getXAConnection();
        try (Connection connection = session.getConnection()) {
            return String.valueOf(connection.getCatalog());
        } finally {
            session.close();
        }
    }

    /** Metrics, health checks and flushes go to the pool within. */
    private AgroalDataSource adapt(VerdictDataSource source) throws SQLException {
        AgroalDataSource pool = source.unwrap(AgroalDataSource.class);
        return Proxies.wrap(pool, (method, arguments, call) ->
                switch (method.getName()) {
                    case "getConnection" -> arguments == null ? source.getConnection() : call.proceed();
                    case "getReadOnlyConnection" -> takeReadOnly(source);
                    case "setPoolInterceptors" -> {
                        pool.setPoolInterceptors(GuardedInterceptor.guard((Collection<?>) arguments[0]));
                        yield null;
                    }
                    case "getConfiguration" -> settings;
                    // The transaction manager closes it, after the last commit.
                    case "close" -> null;
                    default -> call.proceed();
                }, AgroalDataSource.class);
    }

    private static Connection takeReadOnly(DataSource source) throws SQLException {
        Connection connection = source.getConnection();
        try {
            connection.setReadOnly(true);
            return connection;
        } catch (SQLException error) {
            connection.close();
            throw error;
        }
    }
}
