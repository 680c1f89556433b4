package dev.verdict.jta;

import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.HexFormat;
import java.util.function.BooleanSupplier;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;

/** Branches in MariaDB and MySQL: the driver's XAResource, and a row that proves later that the branch committed. */
final class MysqlResource extends DatabaseResource {
    private static final int READ_ONLY_TRANSACTION = 1792;

    private final String connectionId;
    private final String table;
    private final BranchesTable branches;
    private final BooleanSupplier isAutoCommitOnServer;

    MysqlResource(String name, DatabaseSession session, XAResource driver, BranchesTable branches) throws SQLException {
        super(DatabaseLocations.locateMysql(name, session.connection), session, driver);
        this.branches = branches;
        isAutoCommitOnServer = findStatusFlag(session.connection);
        // Read now: the application may change the session's database.
        try (Statement statement = session.connection.createStatement();
                ResultSet row = statement.executeQuery("SELECT CONNECTION_ID(), DATABASE()")) {
            row.next();
            connectionId = row.getString(1);
            table = "`" + row.getString(2).replace("`", "``") + "`.verdict_branches";
        }
    }

    /** MariaDB's driver reports the server's flag in {@code getAutoCommit}. MySQL's reports what was set with JDBC. */
    private static BooleanSupplier findStatusFlag(Connection connection) {
        try {
            Class<?> type = Class.forName("com.mysql.cj.jdbc.JdbcConnection", false,
                    connection.getClass().getClassLoader());
            Method getSession = type.getMethod("getSession");
            Method getServer = getSession.getReturnType().getMethod("getServerSession");
            Method flag = getServer.getReturnType().getMethod("isAutocommit");
            Object driver = type.isInstance(connection) ? connection : connection.unwrap(type);
            return () -> {
                try {
                    return (boolean) flag.invoke(getServer.invoke(getSession.invoke(driver)));
                } catch (ReflectiveOperationException error) {
                    throw new IllegalStateException("could not read the state of a connection to MySQL", error);
                }
            };
        } catch (ReflectiveOperationException | SQLException error) {
            return () -> true;
        }
    }

    @Override
    boolean hasLostAutoCommit() {
        return !isAutoCommitOnServer.getAsBoolean();
    }

    @Override
    public void start(Xid xid, int flags) throws XAException {
        try {
            // Some drivers, such as MariaDB's 3.5.7, do not send the flag. This holds for the next transaction only.
            if (session.isReadOnly && flags == TMNOFLAGS) {
                session.execute("SET TRANSACTION READ ONLY");
            }
        } catch (SQLException error) {
            throw XaErrors.create(XAException.XAER_RMFAIL, error.getMessage(), error);
        }
        super.start(xid, flags);
    }

    @Override
    String payload() {
        return connectionId;
    }

    static String key(BranchXid xid) {
        return "X'" + HexFormat.of().formatHex(xid.getGlobalTransactionId()) + "', X'"
                + HexFormat.of().formatHex(xid.getBranchQualifier()) + "'";
    }

    @Override
    boolean wasCommitted(BranchXid xid) throws SQLException {
        String query = "SELECT 1 FROM " + table + " WHERE (gtrid, bqual) = (" + key(xid) + ")";
        try (Statement statement = session.connection.createStatement()) {
            return statement.executeQuery(query).next();
        }
    }

    @Override
    boolean beforePrepare(BranchXid xid) throws XAException {
        // A driver that has reconnected is outside of the branch, and must not write the row.
        String insert = "INSERT INTO " + table + " (gtrid, bqual, connection_id) SELECT " + key(xid)
                + ", CONNECTION_ID() FROM DUAL WHERE CONNECTION_ID() = " + connectionId;
        try (Statement statement = session.connection.createStatement()) {
            branches.createIfMissing();
            if (statement.executeUpdate(insert) != 1) {
                session.disconnect();
                throw new SQLException("the connection was lost, and the branch with it", "08006");
            }
            return true;
        } catch (SQLException error) {
            // MySQL's driver refuses the statement itself, without the server's code.
            if (error.getErrorCode() == READ_ONLY_TRANSACTION || isReadOnlyTransaction(error)) {
                return false;
            }
            throw XaErrors.create(XAException.XA_RBROLLBACK, error.getMessage(), error);
        }
    }

    /** The driver's flag proves nothing: the application may have set it after it wrote. So the server is asked. */
    private boolean isReadOnlyTransaction(SQLException refusal) {
        try {
            if (!"S1009".equals(refusal.getSQLState()) || !session.connection.isReadOnly()) {
                return false;
            }
            // The driver sends what it takes for a query. A read-only transaction cannot lock rows for an update.
            session.execute("SELECT 1 FROM " + table + " WHERE FALSE FOR UPDATE");
            return false;
        } catch (SQLException error) {
            return error.getErrorCode() == READ_ONLY_TRANSACTION;
        }
    }

    @Override
    public int prepare(Xid xid) throws XAException {
        try {
            return driver.prepare(xid);
        } catch (XAException error) {
            throw disconnectIfRolledBack(error);
        }
    }

    @Override
    public void commit(Xid xid, boolean onePhase) throws XAException {
        try {
            driver.commit(xid, onePhase);
        } catch (XAException error) {
            throw disconnectIfRolledBack(error);
        }
    }

    /** After XA_RB* the session may still be inside the branch, and then cannot start another. */
    private XAException disconnectIfRolledBack(XAException error) {
        if (XaErrors.isRolledBack(error)) {
            session.disconnect();
        }
        return error;
    }
}
