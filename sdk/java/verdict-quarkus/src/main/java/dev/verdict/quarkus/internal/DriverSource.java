package dev.verdict.quarkus.internal;

import io.agroal.api.AgroalDataSourceListener;
import io.agroal.api.configuration.AgroalConnectionFactoryConfiguration;
import io.agroal.api.configuration.supplier.AgroalConnectionFactoryConfigurationSupplier;
import io.agroal.pool.ConnectionFactory;
import java.io.PrintWriter;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.logging.Logger;
import javax.sql.XAConnection;
import javax.sql.XADataSource;

/** Opens XA connections with the URL, the properties and the credentials that Quarkus has for a data source. */
final class DriverSource implements XADataSource {
    private static final String MARIADB = "org.mariadb.jdbc.MariaDbDataSource";
    /** The XADataSource for each driver that Quarkus chooses by itself. */
    private static final Map<String, String> XA_CLASSES = Map.of(
            "org.postgresql.Driver", "org.postgresql.xa.PGXADataSource",
            "org.mariadb.jdbc.Driver", MARIADB,
            "com.mysql.cj.jdbc.Driver", "com.mysql.cj.jdbc.MysqlXADataSource",
            "org.h2.Driver", "org.h2.jdbcx.JdbcDataSource",
            "com.microsoft.sqlserver.jdbc.SQLServerDriver", "com.microsoft.sqlserver.jdbc.SQLServerXADataSource",
            "oracle.jdbc.driver.OracleDriver", "oracle.jdbc.xa.client.OracleXADataSource",
            "com.ibm.db2.jcc.DB2Driver", "com.ibm.db2.jcc.DB2XADataSource");

    private final ConnectionFactory factory;

    private DriverSource(ConnectionFactory factory) {
        this.factory = factory;
    }

    /** @throws IllegalArgumentException if the driver's XADataSource cannot take these settings */
    static XADataSource open(AgroalConnectionFactoryConfiguration given) {
        Class<?> type = findXaClass(given.connectionProviderClass());
        // The pool runs the first statement. MySQL's driver would forget it when it hands out the connection.
        var settings = new AgroalConnectionFactoryConfigurationSupplier(given).connectionProviderClass(type)
                .initialSql("").readOnly(false);
        if (type.getName().equals(MARIADB)) {
            // It has no setters. The factory takes the XA properties in the place of the others, if there are any.
            settings.jdbcUrl(addToUrl(given.jdbcUrl(), given.jdbcProperties())).xaProperty("loginTimeout",
                    Long.toString(given.loginTimeout().toSeconds()));
        }
        // Agroal only warns of a property that it cannot set, and that may be the one that demands TLS.
        List<String> problems = new CopyOnWriteArrayList<>();
        ConnectionFactory factory = new ConnectionFactory(settings.get(), new AgroalDataSourceListener() {
            @Override
            public void onWarning(String message) {
                problems.add(message);
            }
        });
        if (!problems.isEmpty()) {
            throw new IllegalArgumentException(type.getName() + " has refused a setting (" + problems.getFirst()
                    + "): move it from jdbc.additional-jdbc-properties into the URL");
        }
        return new DriverSource(factory);
    }

    private static Class<?> findXaClass(Class<?> driver) {
        if (XADataSource.class.isAssignableFrom(driver)) {
            return driver;
        }
        String name = XA_CLASSES.get(driver.getName());
        if (name == null) {
            throw new IllegalArgumentException(driver.getName() + " cannot prepare transactions: set jdbc.driver to an "
                    + "XADataSource and jdbc.transactions=xa, or jdbc.transactions=disabled to let it commit alone");
        }
        try {
            return Class.forName(name, true, driver.getClassLoader());
        } catch (ClassNotFoundException error) {
            throw new IllegalArgumentException("the driver has no class " + name, error);
        }
    }

    /** MariaDB's driver does not decode its URL, so a value cannot be escaped. */
    private static String addToUrl(String url, Properties properties) {
        StringBuilder whole = new StringBuilder(url);
        for (String name : properties.stringPropertyNames()) {
            String value = properties.getProperty(name);
            if (value.contains("&")) {
                throw new IllegalArgumentException("MariaDB's XADataSource cannot take a " + name + " that has an &");
            }
            whole.append(whole.indexOf("?") < 0 ? '?' : '&').append(name).append('=').append(value);
        }
        return whole.toString();
    }

    @Override
    public XAConnection getXAConnection() throws SQLException {
        return factory.createConnection();
    }

    @Override
    public XAConnection getXAConnection(String user, String password) throws SQLException {
        throw new SQLFeatureNotSupportedException("the user comes from quarkus.datasource");
    }

    @Override
    public PrintWriter getLogWriter() {
        return null;
    }

    @Override
    public void setLogWriter(PrintWriter writer) {
    }

    @Override
    public int getLoginTimeout() {
        return 0;
    }

    @Override
    public void setLoginTimeout(int seconds) {
    }

    @Override
    public Logger getParentLogger() throws SQLFeatureNotSupportedException {
        throw new SQLFeatureNotSupportedException();
    }
}
