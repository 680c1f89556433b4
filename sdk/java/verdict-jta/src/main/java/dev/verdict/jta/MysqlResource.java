package dev.verdict.jta;

import dev.verdict.jta.internal.SessionSettings;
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
    private static final String WRITES = "SHOW SESSION STATUS WHERE Variable_name IN ('Com_insert', 'Com_insert_select'"
            + ", 'Com_update', 'Com_update_multi', 'Com_delete', 'Com_delete_multi', 'Com_replace', "
            + "'Com_replace_select', 'Com_load')";

    private final String connectionId;
    private final String table;
    private final BranchesTable branches;
    private final ProcedureWatch procedures;
    private final BooleanSupplier isAutoCommitOnServer;
    private final boolean takesCompounds;
    /** With a binary log, a crash of MariaDB turns the last ones into prepared branches, which would be aborted. */
    private final boolean losesOnePhaseCommits;
    private boolean hasStartedReadOnly;
    /** Whether the branch's row and its XA END are left to {@link #prepare}. */
    private boolean isEndDeferred;
    private boolean staysOpen;
    /** At the start of a read-only method in a writable branch. Otherwise negative. */
    private long writesBefore = -1;

    MysqlResource(String name, DatabaseSession session, XAResource driver, BranchesTable branches) throws SQLException {
        super(DatabaseLocations.locateMysql(name, session.connection), session, driver);
        this.branches = branches;
        procedures = new ProcedureWatch(session.connection);
        isAutoCommitOnServer = findStatusFlag(session.connection);
        // Read now: the application may change the session's database.
        try (Statement statement = session.connection.createStatement();
                ResultSet row = statement.executeQuery("SELECT CONNECTION_ID(), DATABASE(), VERSION(), @@log_bin")) {
            row.next();
            connectionId = row.getString(1);
            table = "`" + row.getString(2).replace("`", "``") + "`.verdict_branches";
            takesCompounds = row.getString(3).contains("MariaDB") && isDirect();
            losesOnePhaseCommits = row.getString(3).contains("MariaDB") && row.getBoolean(4);
        }
    }

    @Override
    SessionSettings accessSettings() throws SQLException {
        return new SessionSettings.Mysql(session.connection, session.connection.getCatalog());
    }

    /**
     * The XAResource of MariaDB's driver has no state, so a statement can stand for its calls. A proxy, which has ids
     * of its own, may look for XA at the start of a statement.
     */
    private boolean isDirect() {
        try {
            return driver.getClass().getName().startsWith("org.mariadb.") && connectionId.equals(
                    session.connection.getClass().getMethod("getThreadId").invoke(session.connection).toString());
        } catch (ReflectiveOperationException error) {
            return false;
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
        isEndDeferred = false;
        staysOpen = false;
        hasStartedReadOnly = session.isReadOnly && flags == TMNOFLAGS;
        try {
            // Some drivers, such as MariaDB's 3.5.7, do not send the flag. This holds for the next transaction only.
            if (hasStartedReadOnly) {
                session.execute("SET TRANSACTION READ ONLY");
            }
        } catch (SQLException error) {
            throw XaErrors.create(XAException.XAER_RMFAIL, error.getMessage(), error);
        }
        super.start(xid, flags);
        try {
            if (flags == TMNOFLAGS && !hasStartedReadOnly) {
                procedures.beginBranch();
            }
        } catch (SQLException error) {
            session.disconnect();
            throw XaErrors.create(XAException.XAER_RMFAIL, error.getMessage(), error);
        }
    }

    @Override
    void forbidWrites(boolean forbids) throws SQLException {
        writesBefore = !forbids ? -1 : writesBefore < 0 ? countWrites() : writesBefore;
    }

    /** SELECT INTO reports a changed row, also as the last statement of a procedure. */
    @Override
    boolean confirmsWrite() throws SQLException {
        long writes = countWrites();
        return writes < 0 || writes > writesBefore;
    }

    /** The session's statements that write, also those of routines. Negative if a proxy hides the counters. */
    private long countWrites() throws SQLException {
        long sum = -1;
        try (Statement statement = session.connection.createStatement();
                ResultSet rows = statement.executeQuery(WRITES)) {
            while (rows.next()) {
                sum = Math.max(sum, 0) + rows.getLong("Value");
            }
        }
        return sum;
    }

    @Override
    boolean looksCallsUp() {
        return true;
    }

    @Override
    void expectRollback() {
        procedures.expectRollback(session.hasStartedBranch());
    }

    @Override
    void checkWork() throws XAException {
        try {
            if (!hasStartedReadOnly) {
                procedures.check();
            }
        } catch (SQLException error) {
            throw XaErrors.create(XAException.XA_RBROLLBACK, error.getMessage(), error);
        }
    }

    @Override
    void release() {
        procedures.endBranch();
        writesBefore = -1;
        super.release();
    }

    @Override
    boolean isOnePhaseDurable() {
        return !losesOnePhaseCommits || hasStartedReadOnly || session.manager.isInTestMode;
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
        try {
            branches.createIfMissing();
            isEndDeferred = takesCompounds && !session.isReadOnly;
            if (!isEndDeferred) {
                writeRow(insert() + " SELECT " + key(xid) + ", CONNECTION_ID() FROM DUAL WHERE " + isSameSession());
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

    private String insert() {
        return "INSERT INTO " + table + " (gtrid, bqual, connection_id)";
    }

    /** A driver that has reconnected is outside of the branch, and must not write the row. */
    private String isSameSession() {
        return "CONNECTION_ID() = " + connectionId;
    }

    private void writeRow(String sql) throws SQLException {
        try (Statement statement = session.connection.createStatement()) {
            if (statement.executeUpdate(sql) == 0) {
                session.disconnect();
                throw new SQLException("the connection was lost, and the branch with it", "08006");
            }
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
    public void end(Xid xid, int flags) throws XAException {
        if (!isEndDeferred) {
            driver.end(xid, flags);
        }
    }

    private void catchUpOnEnd(Xid xid) throws XAException {
        if (isEndDeferred) {
            isEndDeferred = false;
            driver.end(xid, TMSUCCESS);
        }
    }

    @Override
    boolean staysOpen() {
        return staysOpen;
    }

    private int prepareInOneStatement(BranchXid xid) throws XAException {
        String key = key(xid);
        String name = key + ", " + xid.getFormatId();
        try {
            writeRow("IF " + isSameSession() + " THEN " + insert() + " VALUES (" + key + ", " + connectionId
                    + "); XA END " + name + "; XA PREPARE " + name + "; END IF");
            isEndDeferred = false;
            return XA_OK;
        } catch (SQLException error) {
            staysOpen = error.getErrorCode() == READ_ONLY_TRANSACTION;
            if (staysOpen) {
                catchUpOnEnd(xid);
                return XA_RDONLY;
            }
            try {
                rollback(xid);
            } catch (XAException lost) {
                throw XaErrors.create(XAException.XAER_RMFAIL, error.getMessage(), error);
            }
            throw XaErrors.create(XAException.XA_RBROLLBACK, error.getMessage(), error);
        }
    }

    @Override
    public void rollback(Xid xid) throws XAException {
        try {
            catchUpOnEnd(xid);
        } catch (XAException error) {
            // Usual after a deadlock. The rollback shows whether the connection works.
        }
        driver.rollback(xid);
    }

    @Override
    public int prepare(Xid xid) throws XAException {
        if (isEndDeferred) {
            return prepareInOneStatement((BranchXid) xid);
        }
        try {
            return driver.prepare(xid);
        } catch (XAException error) {
            throw disconnectIfRolledBack(error);
        }
    }

    @Override
    public void commit(Xid xid, boolean onePhase) throws XAException {
        try {
            catchUpOnEnd(xid);
        } catch (XAException error) {
            throw disconnectIfRolledBack(XaErrors.create(XAException.XA_RBROLLBACK, XaErrors.describe(error), error));
        }
        try {
            driver.commit(xid, onePhase);
            if (!session.isExposed) {
                session.autoCommit.allowDelay();
            }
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
