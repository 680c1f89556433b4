package dev.verdict.jta;

import dev.verdict.jta.internal.OtherManagers;
import dev.verdict.jta.internal.db.BranchesTable;
import dev.verdict.jta.internal.db.DatabaseChecks;
import dev.verdict.jta.internal.db.Login;
import dev.verdict.jta.internal.tenants.HandleSetup;
import dev.verdict.jta.internal.tenants.Routines;
import dev.verdict.jta.internal.xa.BranchXid;
import dev.verdict.v1.CheckDatabaseRequest;
import io.agroal.api.AgroalDataSource;
import io.agroal.api.AgroalDataSourceListener;
import io.agroal.api.configuration.AgroalConnectionFactoryConfiguration;
import io.agroal.api.configuration.AgroalConnectionPoolConfiguration;
import io.agroal.api.configuration.AgroalConnectionPoolConfiguration.ConnectionValidator;
import io.agroal.api.configuration.AgroalConnectionPoolConfiguration.ExceptionSorter;
import io.agroal.api.configuration.supplier.AgroalConnectionFactoryConfigurationSupplier;
import io.agroal.api.configuration.supplier.AgroalConnectionPoolConfigurationSupplier;
import io.agroal.api.configuration.supplier.AgroalDataSourceConfigurationSupplier;
import java.io.PrintWriter;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.sql.Statement;
import java.time.Duration;
import java.util.Objects;
import java.util.Optional;
import javax.sql.DataSource;
import javax.sql.XAConnection;
import javax.sql.XADataSource;

/**
 * A pool whose connections take part in the thread's transaction. Outside of a transaction they commit each statement,
 * and {@code close} rolls back a local transaction that was left open.
 * The transaction manager closes the pool, after the last commit.
 *
 * <p>PostgreSQL, MariaDB and MySQL are resources of the kind {@code database}: the cluster settles what this process
 * leaves. Any other database is a resource of the kind {@code xa}, which the instances of the application recover.
 */
public final class VerdictDataSource implements DataSource {
    private static final Logger LOG = System.getLogger(VerdictDataSource.class.getName());

    private final String resource;
    private final AgroalDataSource pool;
    private final PoolIntegration integration;
    private final Login login;
    private final PoolWait wait;

    private VerdictDataSource(
            String resource, AgroalDataSource pool, PoolIntegration integration, Login login, PoolWait wait) {
        this.wait = wait;
        this.resource = resource;
        this.login = login;
        this.pool = pool;
        this.integration = integration;
    }

    /** {@code resource} is the name of the database in the cluster. */
    public static Builder builder(VerdictTransactionManager manager, String resource, XADataSource source) {
        return new Builder(manager, resource, source);
    }

    /** The settings of a pool. */
    public static final class Builder {
        private final VerdictTransactionManager manager;
        private final String resource;
        private final XADataSource source;
        private final Routines routines;
        private int minSize;
        private int maxSize = 10;
        private Duration acquisitionTimeout = Duration.ofSeconds(30);
        private Duration maxLifetime = Duration.ofMinutes(30);
        private String identity = "";
        private boolean probe = true;
        private int isolation = Connection.TRANSACTION_NONE;
        private boolean guardCommit;
        private AgroalConnectionPoolConfiguration adopted;
        private AgroalDataSourceListener[] listeners;

        private Builder(VerdictTransactionManager manager, String resource, XADataSource source) {
            this.manager = Objects.requireNonNull(manager);
            this.resource = BranchXid.checkResource(resource);
            this.source = Objects.requireNonNull(source);
            routines = new Routines(source);
            listeners = new AgroalDataSourceListener[] {new Warnings(resource)};
        }

        /** How many connections stay open when they are idle. The default is 0. */
        public Builder minSize(int connections) {
            minSize = connections;
            return this;
        }

        /** The default is 10. A suspended transaction keeps its connection. */
        public Builder maxSize(int connections) {
            maxSize = connections;
            return this;
        }

        /**
         * How long {@code getConnection} waits for a free connection. The default is 30 seconds. In its caller's
         * transaction, a service waits at most three.
         */
        public Builder acquisitionTimeout(Duration timeout) {
            acquisitionTimeout = timeout;
            return this;
        }

        /** When a connection is replaced. The default is 30 minutes, and zero means never. */
        public Builder maxLifetime(Duration lifetime) {
            maxLifetime = lifetime;
            return this;
        }

        /** The isolation level of all connections, as a constant of {@link Connection}. The default is the driver's. */
        public Builder isolation(int level) {
            if (level != Connection.TRANSACTION_READ_UNCOMMITTED && level != Connection.TRANSACTION_READ_COMMITTED
                    && level != Connection.TRANSACTION_REPEATABLE_READ
                    && level != Connection.TRANSACTION_SERIALIZABLE) {
                throw new IllegalArgumentException(level + " is not an isolation level of java.sql.Connection");
            }
            isolation = level;
            return this;
        }

        /**
         * Whether a commit through the driver's own, unwrapped connection fails and rolls back in PostgreSQL. SET
         * TRANSACTION then fails too. COMMIT as a statement is always refused. The default is false.
         */
        public Builder guardCommit(boolean enabled) {
            guardCommit = enabled;
            return this;
        }

        /** For a resource of the kind {@code xa}: see {@link VerdictTransactionManager#register}. */
        public Builder identity(String server) {
            identity = Objects.requireNonNull(server);
            return this;
        }

        /**
         * Whether {@link #build} has the cluster commit an empty branch, which shows that it may end the branches of
         * this role. The default is true.
         */
        public Builder probe(boolean enabled) {
            probe = enabled;
            return this;
        }

        /**
         * For adapters of frameworks that configure Agroal themselves. These settings replace the sizes, the times and
         * the isolation level above. The address and the login stay those of the {@link XADataSource}.
         */
        public Builder adopt(AgroalConnectionPoolConfiguration settings, AgroalDataSourceListener... poolListeners) {
            adopted = Objects.requireNonNull(settings);
            listeners = poolListeners.clone();
            return this;
        }

        /**
         * Connects, and checks the database and its name.
         *
         * @throws SQLException if the database is unreachable or cannot prepare safely
         * @throws IllegalStateException if the cluster refuses the name, or cannot settle branches there
         */
        public VerdictDataSource build() throws SQLException {
            AgroalDataSourceConfigurationSupplier settings = new AgroalDataSourceConfigurationSupplier();
            PoolIntegration integration = new PoolIntegration(manager);
            AgroalConnectionPoolConfigurationSupplier pooling = adopted == null ? ownSettings() : adoptedSettings();
            pooling.transactionIntegration(integration).recoveryEnable(false);
            settings.metricsEnabled().connectionPoolConfiguration(pooling);
            Login login;
            DatabaseSession.ResourceFactory resources;
            XAConnection first = source.getXAConnection();
            try (Connection connection = first.getConnection(); Statement statement = connection.createStatement()) {
                login = Login.read(source, connection);
                resources = inspect(connection, new DatabaseChecks(resource, statement));
                manager.earlierBranches.await(resource, connection, first.getXAResource());
            } finally {
                first.close();
            }
            PoolSource.NEXT.set(() -> DatabaseSession.open(manager, source, resources, routines));
            try {
                PoolWait wait = new PoolWait(resource, manager);
                AgroalDataSource pool = AgroalDataSource.from(wait.limit(settings.get()), listeners);
                manager.closeLast(new PoolShutdown(resource, pool));
                return new VerdictDataSource(resource, pool, integration, login, wait);
            } finally {
                PoolSource.NEXT.remove();
            }
        }

        private AgroalConnectionPoolConfigurationSupplier ownSettings() {
            AgroalConnectionPoolConfigurationSupplier settings = new AgroalConnectionPoolConfigurationSupplier()
                    .initialSize(minSize).minSize(minSize).maxSize(maxSize)
                    .acquisitionTimeout(acquisitionTimeout).maxLifetime(maxLifetime).reapTimeout(Duration.ofMinutes(10))
                    .connectionValidator(ConnectionValidator.defaultValidatorWithTimeout(5))
                    .idleValidationTimeout(Duration.ofMillis(500)).exceptionSorter(Builder::endsConnection);
            settings.connectionFactoryConfiguration().connectionProviderClass(PoolSource.class);
            if (isolation != Connection.TRANSACTION_NONE) {
                settings.connectionFactoryConfiguration().jdbcTransactionIsolation(isolation);
            }
            return settings;
        }

        private AgroalConnectionPoolConfigurationSupplier adoptedSettings() {
            AgroalConnectionFactoryConfiguration given = adopted.connectionFactoryConfiguration();
            var connections = new AgroalConnectionFactoryConfigurationSupplier()
                    .connectionProviderClass(PoolSource.class).readOnly(given.readOnly())
                    .initialSql(given.initialSql()).trackJdbcResources(given.trackJdbcResources());
            if (given.jdbcTransactionIsolation().isDefined()) {
                connections.jdbcTransactionIsolation(given.jdbcTransactionIsolation().level());
            }
            ExceptionSorter sorter = adopted.exceptionSorter();
            return new AgroalConnectionPoolConfigurationSupplier(adopted).connectionFactoryConfiguration(connections)
                    .exceptionSorter(error -> endsConnection(error) || sorter.isFatal(error));
        }

        private static boolean endsConnection(SQLException error) {
            return error.getSQLState() != null && error.getSQLState().matches("(08|57P).*");
        }

        /** Test mode accepts servers that are not durable, and lets scripts run DDL in H2 as other pools do. */
        private DatabaseSession.ResourceFactory inspect(Connection connection, DatabaseChecks checks)
                throws SQLException {
            String product = connection.getMetaData().getDatabaseProductName();
            switch (product) {
                case "PostgreSQL" -> {
                    if (!manager.isInTestMode) {
                        checks.checkPostgres();
                    }
                    checkName(DatabaseLocations.locatePostgres(resource, connection));
                    boolean guard = guardCommit;
                    return checkAgent((session, driver) -> new PostgresResource(resource, session, driver, guard));
                }
                case "MariaDB", "MySQL" -> {
                    if (!manager.isInTestMode) {
                        checks.checkMysql();
                    }
                    checkName(DatabaseLocations.locateMysql(resource, connection));
                    return setUpMysql();
                }
                default -> {
                    XaRecovery recovery = manager.startRecovery(resource, identity, this::openForRecovery);
                    if (product.equals("H2") && !manager.isInTestMode) {
                        return (session, driver) -> new H2Resource(resource, session, driver, recovery);
                    }
                    return (session, driver) -> new DatabaseResource(resource, session, driver, recovery);
                }
            }
        }

        private DatabaseSession.ResourceFactory setUpMysql() throws SQLException {
            BranchesTable table = new BranchesTable(resource, source, manager.isInTestMode);
            DatabaseSession.ResourceFactory resources =
                    (session, driver) -> new MysqlResource(resource, session, driver, table);
            manager.setups.runOrDefer(() -> {
                if (table.createAtStart(manager.cluster.hadOutage())) {
                    checkAgent(resources);
                }
            });
            return resources;
        }

        private void checkName(CheckDatabaseRequest location) {
            manager.cluster.checkResource(resource, "database");
            manager.cluster.checkDatabaseAtStart(location);
        }

        private DatabaseSession.ResourceFactory checkAgent(DatabaseSession.ResourceFactory resources)
                throws SQLException {
            if (probe && !manager.isInTestMode && !manager.cluster.hadOutage()) {
                new AgentProbe(manager.cluster, resource,
                        () -> DatabaseSession.open(manager, source, resources, routines)).run();
            }
            return resources;
        }

        private RecoveryConnection openForRecovery() throws SQLException {
            XAConnection connection = source.getXAConnection();
            try {
                return new RecoveryConnection(connection.getXAResource(), connection::close);
            } catch (SQLException | RuntimeException error) {
                connection.close();
                throw error;
            }
        }
    }

    private record Warnings(String resource) implements AgroalDataSourceListener {
        @Override
        public void onWarning(String message) {
            // JDBC lets the application leave its statements and results to the connection, which closes them.
            Level level = message.startsWith("JDBC resources leaked") ? Level.DEBUG : Level.WARNING;
            LOG.log(level, "the pool of " + resource + " reported: " + message);
        }

        @Override
        public void onWarning(Throwable error) {
            onWarning(error.toString());
        }
    }

    @Override
    public Connection getConnection() throws SQLException {
        Optional<String> refusal = integration.isInTransaction() ? Optional.empty() : OtherManagers.findRefusal();
        if (refusal.isPresent()) {
            throw new SQLException(resource + ": " + refusal.get(), "25000");
        }
        if (integration.isForLocalTransaction()) {
            return integration.takeLocal(this);
        }
        Optional<Boolean> isApplicationsOwn = integration.announce(this);
        Connection pooled = take();
        pooled.getClientInfo(HandleSetup.CLEAR);
        return integration.wrap(pooled, isApplicationsOwn);
    }

    private Connection take() throws SQLException {
        try {
            return pool.getConnection();
        } catch (SQLException error) {
            if (!String.valueOf(error.getMessage()).contains("acquisition timeout")) {
                throw error;
            }
            throw wait.timeOut(pool.getMetrics().activeCount(), error);
        }
    }

    @Override
    public Connection getConnection(String user, String password) throws SQLException {
        throw new SQLFeatureNotSupportedException("set the user on the XADataSource");
    }

    /**
     * The JDBC URL, without the parameters {@code user} and {@code password}. Spring Boot reads it and the next three
     * properties to connect as another user, as for {@code spring.flyway.user}.
     */
    public String getUrl() {
        return login.url();
    }

    /** Null if the driver has no getter for it. */
    public String getUsername() {
        return login.user();
    }

    /** Null if there is none, or the driver has no getter for it. */
    public String getPassword() {
        return login.password();
    }

    /** The class of the {@link java.sql.Driver} for the URL. Null if none is registered. */
    public String getDriverClassName() {
        try {
            return DriverManager.getDriver(login.url()).getClass().getName();
        } catch (SQLException unknown) {
            return null;
        }
    }

    /** {@link AgroalDataSource} has the metrics of the pool. */
    @Override
    public <T> T unwrap(Class<T> type) throws SQLException {
        if (!isWrapperFor(type)) {
            throw new SQLException("the data source is not a " + type.getName());
        }
        return type.cast(type.isInstance(this) ? this : pool);
    }

    @Override
    public boolean isWrapperFor(Class<?> type) {
        return type.isInstance(this) || type.isInstance(pool);
    }

    @Override
    public PrintWriter getLogWriter() throws SQLException {
        return pool.getLogWriter();
    }

    @Override
    public void setLogWriter(PrintWriter writer) throws SQLException {
        pool.setLogWriter(writer);
    }

    @Override
    public int getLoginTimeout() throws SQLException {
        return pool.getLoginTimeout();
    }

    @Override
    public void setLoginTimeout(int seconds) throws SQLException {
        pool.setLoginTimeout(seconds);
    }

    @Override
    public java.util.logging.Logger getParentLogger() throws SQLFeatureNotSupportedException {
        throw new SQLFeatureNotSupportedException();
    }
}
