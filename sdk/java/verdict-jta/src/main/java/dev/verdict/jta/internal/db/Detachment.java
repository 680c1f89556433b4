package dev.verdict.jta.internal.db;

import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import javax.transaction.xa.XAResource;

/** How a prepared branch leaves its session in MariaDB or MySQL, so that the leader can settle it. */
public enum Detachment {
    /** The driver may keep state for the branch until its own commit or rollback. */
    NEVER,
    /** MariaDB releases it in the mode that replays a binary log. */
    IN_REPLAY_MODE,
    /** MySQL with xa_detach_on_prepare. */
    AT_PREPARE,
    /** MySQL without that setting. */
    AT_CLOSE;

    private static final String MARIADB_DRIVER = "org.mariadb.jdbc.MariaDbPoolConnection$MariaDbXAResource";
    private static final String MYSQL_DRIVER = "com.mysql.cj.jdbc.MysqlXAConnection";
    private static final String SETTING = "SHOW SESSION VARIABLES WHERE Variable_name = 'xa_detach_on_prepare'";

    public static Detachment find(Connection connection, XAResource driver, boolean isMariaDb) throws SQLException {
        String type = driver.getClass().getName();
        if (!type.equals(MARIADB_DRIVER) && !type.equals(MYSQL_DRIVER)) {
            return NEVER;
        }
        if (isMariaDb) {
            return IN_REPLAY_MODE;
        }
        try (Statement statement = connection.createStatement(); ResultSet row = statement.executeQuery(SETTING)) {
            return row.next() && row.getString(2).equals("ON") ? AT_PREPARE : AT_CLOSE;
        }
    }

    public boolean freesSession() {
        return this == IN_REPLAY_MODE || this == AT_PREPARE;
    }

    /** A session that kept its branch would lose the commit when the pool resets it. */
    public static void requireDetached(Connection mariaDb) throws SQLException {
        try (Statement statement = mariaDb.createStatement();
                ResultSet row = statement.executeQuery("SELECT @@in_transaction")) {
            row.next();
            if (row.getBoolean(1)) {
                throw new SQLException("this MariaDB keeps a prepared branch in its session despite "
                        + "pseudo_slave_mode: use MariaDB 10.11 or newer");
            }
        }
    }

    /** MySQL's driver refuses auto-commit until it has ended the branch itself. */
    public static void informDriver(Connection connection, XAResource driver) throws SQLException {
        if (!driver.getClass().getName().equals(MYSQL_DRIVER)) {
            return;
        }
        try {
            ClassLoader loader = driver.getClass().getClassLoader();
            Class<?> type = Class.forName("com.mysql.cj.jdbc.JdbcConnection", false, loader);
            Method setInBranch = type.getMethod("setInGlobalTx", boolean.class);
            setInBranch.invoke(type.isInstance(connection) ? connection : connection.unwrap(type), false);
        } catch (ReflectiveOperationException error) {
            throw new SQLException("could not tell MySQL's driver that the branch has left its session", error);
        }
    }
}
