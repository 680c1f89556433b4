package dev.verdict.jta;

import dev.verdict.jta.internal.SessionSettings;
import dev.verdict.jta.internal.db.BranchesTable;
import dev.verdict.jta.internal.db.Detachment;
import dev.verdict.jta.internal.db.Effects;
import dev.verdict.jta.internal.db.KeptWrites;
import dev.verdict.jta.internal.db.ProcedureWatch;
import dev.verdict.jta.internal.xa.BranchXid;
import dev.verdict.jta.internal.xa.XaErrors;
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
    /** In connection_id: the row was written before PREPARE. Bits 40 to 61 then have the seconds until the timeout. */
    private static final long NAME_FLAG = 1L << 62;
    private static final int DUPLICATE_KEY = 1062;
    private static final int DEADLOCK = 1213;
    private static final int REFUSED_IN_BRANCH = 1399;
    private static final int READ_ONLY_TRANSACTION = 1792;
    private static final String LOST = "the connection was lost, and the branch with it";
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
    private final Detachment detachment;
    /** Whether {@link #prepare} releases the branch from this session, which then goes on with other work. */
    private boolean detaches;
    /** Whether MariaDB was seen to do that. */
    private boolean hasDetachedBefore;
    private boolean isDetached;
    private boolean hasStartedReadOnly;
    /** Whether the branch's row and its XA END are left to {@link #prepare}. */
    private boolean isEndDeferred;
    private boolean staysOpen;
    /** The rollback of a deadlock's victim has its warning at the statement that failed. */
    private volatile boolean wasWarned;
    private volatile boolean hasKeptWrites;
    /** Whether the branch's row was written as its name. */
    private volatile boolean hasEarlyRow;
    /** Whether a statement may have rolled back to a savepoint before that row. */
    private volatile boolean mayHaveLostRow;
    /** The last result, if the driver reads it in pieces. Another statement would fail, or load all of its rows. */
    private volatile ResultSet stream;
    /** Null until it is read in the branch. MySQL's driver asks the server each time. */
    private volatile Integer isolation;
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
            detachment = Detachment.find(session.connection, driver, row.getString(3).contains("MariaDB"));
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
        detaches = false;
        isDetached = false;
        staysOpen = false;
        wasWarned = false;
        hasKeptWrites = false;
        hasEarlyRow = false;
        mayHaveLostRow = false;
        stream = null;
        isolation = null;
        isNamed.set(false);
        hasStartedReadOnly = session.isReadOnly && flags == TMNOFLAGS;
        try {
            // Some drivers, such as MariaDB's 3.5.7, do not send the flag. This holds for the next transaction only.
            if (hasStartedReadOnly) {
                session.execute("SET TRANSACTION READ ONLY");
            }
        } catch (SQLException error) {
            throw XaErrors.create(XAException.XAER_RMFAIL, error.getMessage(), error);
        }
        if (takesCompounds && session.needsName() && canWriteRow() && !hasOnlyLookedUp()) {
            startWithName((BranchXid) xid);
        } else {
            super.start(xid, flags);
        }
        try {
            if (flags == TMNOFLAGS && !hasStartedReadOnly) {
                procedures.beginBranch();
            }
        } catch (SQLException error) {
            session.disconnect();
            throw XaErrors.create(XAException.XAER_RMFAIL, error.getMessage(), error);
        }
    }

    private void startWithName(BranchXid xid) throws XAException {
        isNamed.set(true);
        try {
            executeTogether("XA START " + key(xid) + ", " + xid.getFormatId() + "; " + insertName(xid));
            hasEarlyRow = true;
        } catch (SQLException refusal) {
            // Either statement may have failed. If it was the INSERT, the session is in the branch.
            try {
                super.start(xid, TMNOFLAGS);
            } catch (XAException error) {
                if (isRefusedInBranch(refusal)
                        || !(error.getCause() instanceof SQLException second && isRefusedInBranch(second))) {
                    throw error;
                }
            }
        }
    }

    private static boolean isRefusedInBranch(SQLException error) {
        return error.getErrorCode() == REFUSED_IN_BRANCH && String.valueOf(error.getMessage()).contains("ACTIVE");
    }

    /** Up to the first error. A condition or a SIGNAL would cost MariaDB as much to parse as a further statement. */
    private void executeTogether(String statements) throws SQLException {
        session.execute("BEGIN NOT ATOMIC " + statements + "; END");
    }

    /**
     * After a reconnect the key is NULL, which the server refuses. INSERT with SELECT would change the application's
     * FOUND_ROWS().
     */
    private String insertName(BranchXid xid) {
        return insert() + " VALUES (IF(" + isSameSession() + ", " + literal(xid.getGlobalTransactionId()) + ", NULL), "
                + literal(xid.getBranchQualifier()) + ", " + connectionId + " + "
                + (NAME_FLAG + (session.secondsLeft() << 40)) + ")";
    }

    private boolean canWriteRow() {
        return branches.isCreated() && !hasStartedReadOnly && !session.isReadOnly;
    }

    private boolean hasOnlyLookedUp() {
        return session.isInCalledService() && session.effects == Effects.NONE && !session.isExposed;
    }

    private boolean isSerializable() throws SQLException {
        if (isolation == null) {
            isolation = session.connection.getTransactionIsolation();
        }
        return isolation == Connection.TRANSACTION_SERIALIZABLE;
    }

    /** A look-up has no locks. It commits before the outcome, so its row would be false evidence. */
    @Override
    boolean isReadyForName() throws SQLException {
        ResultSet rows = stream;
        return canWriteRow() && (rows == null || rows.isClosed()) && (!hasOnlyLookedUp() || isSerializable());
    }

    @Override
    void writeName(BranchXid xid) throws SQLException {
        if (writesBefore >= 0) {
            writesBefore++;
        }
        try {
            writeRow(insertName(xid));
            hasEarlyRow = true;
        } catch (SQLException error) {
            if (!hasEarlyRow || error.getErrorCode() != DUPLICATE_KEY) {
                throw error;
            }
        }
    }

    @Override
    void beforeWork(boolean isHarmless) {
        // Also before the row exists: it may be written between this call and the statement.
        if (!isHarmless) {
            mayHaveLostRow = true;
        }
    }

    @Override
    void beforeStatement() {
        stream = null;
    }

    @Override
    void noticeResult(Statement statement, Object result) throws SQLException {
        if ((result instanceof ResultSet || Boolean.TRUE.equals(result)) && statement.getFetchSize() != 0) {
            stream = result instanceof ResultSet rows ? rows : statement.getResultSet();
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

    /** At the level SERIALIZABLE, each query locks its rows. */
    @Override
    boolean isLookUp(BranchXid xid) throws XAException {
        try {
            return (hasStartedReadOnly ? session.effects != Effects.ANY
                    : session.effects == Effects.NONE && !session.isExposed) && !isSerializable();
        } catch (SQLException error) {
            throw XaErrors.create(XAException.XA_RBROLLBACK, error.getMessage(), error);
        }
    }

    /** The driver's class is kept, because the application may catch it. */
    @Override
    SQLException explain(SQLException error) {
        if (error.getErrorCode() == DEADLOCK && session.hasStartedBranch()) {
            wasWarned |= KeptWrites.hasWarning(session.connection);
        }
        if (!isRefusedInBranch(error)) {
            return error;
        }
        String text = error.getMessage() + ". DDL, TRUNCATE, LOCK TABLES and a procedure's own transaction would end "
                + "the branch: use DELETE, or run the statement outside of transactions";
        try {
            return error.getClass().getConstructor(String.class, String.class, int.class)
                    .newInstance(text, error.getSQLState(), REFUSED_IN_BRANCH);
        } catch (ReflectiveOperationException isOfABatch) {
            error.addSuppressed(new SQLException(text));
            return error;
        }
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
        stream = null;
        writesBefore = -1;
        super.release();
    }

    @Override
    boolean isOnePhaseDurable() {
        return !losesOnePhaseCommits || hasStartedReadOnly || session.manager.isInTestMode;
    }

    @Override
    String payload() {
        return (detaches ? "0" : connectionId) + "@" + location.getServer();
    }

    @Override
    boolean canDetach() {
        return detachment == Detachment.IN_REPLAY_MODE ? branches.mayUpdate() : detachment != Detachment.NEVER;
    }

    @Override
    void detachAtPrepare() {
        detaches = detachment.freesSession();
    }

    private boolean usesReplayMode() {
        return detaches && detachment == Detachment.IN_REPLAY_MODE;
    }

    @Override
    boolean reuseAfterDetach() {
        // MySQL may have left a transaction open, which the return to auto-commit ends.
        if (usesReplayMode() && !session.isExposed) {
            session.autoCommit.allowDelay();
        }
        return detaches;
    }

    static String key(BranchXid xid) {
        return literal(xid.getGlobalTransactionId()) + ", " + literal(xid.getBranchQualifier());
    }

    private static String literal(byte[] data) {
        return "X'" + HexFormat.of().formatHex(data) + "'";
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
            mayHaveLostRow |= session.isExposed || session.isReadOnly;
            if (!isEndDeferred && !hasEarlyRow) {
                writeRow(insert() + " SELECT " + key(xid) + ", CONNECTION_ID() FROM DUAL WHERE " + isSameSession());
            } else if (!isEndDeferred && mayHaveLostRow) {
                writeName(xid);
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

    /** With {@code execute}, MySQL's driver would first ask the server whether the session is read-only. */
    private void writeRow(String sql) throws SQLException {
        try (Statement statement = session.connection.createStatement()) {
            if (statement.executeUpdate(sql) == 0) {
                session.disconnect();
                throw new SQLException(LOST, "08006");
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
        if (isEndDeferred) {
            return;
        }
        try {
            if (usesReplayMode() && flags == TMSUCCESS) {
                session.execute(clearSession((BranchXid) xid));
            }
        } catch (SQLException error) {
            session.disconnect();
            throw XaErrors.create(XAException.XA_RBROLLBACK, error.getMessage(), error);
        }
        driver.end(xid, flags);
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

    /** An agent would kill the session that the row names, although that does other work by then. */
    private String clearSession(BranchXid xid) {
        return "UPDATE " + table + " SET connection_id = 0 WHERE gtrid = " + literal(xid.getGlobalTransactionId())
                + " AND bqual = " + literal(xid.getBranchQualifier());
    }

    private static String prepareInReplayMode(BranchXid xid) {
        return "SET STATEMENT pseudo_slave_mode = 1 FOR XA PREPARE " + key(xid) + ", " + xid.getFormatId();
    }

    private int prepareInOneStatement(BranchXid xid) throws XAException {
        String key = key(xid);
        String name = key + ", " + xid.getFormatId();
        String row = insert() + " VALUES (" + key + ", " + connectionId + "); ";
        String prepare = usesReplayMode()
                ? clearSession(xid) + "; XA END " + name + "; " + prepareInReplayMode(xid)
                : "XA END " + name + "; XA PREPARE " + name;
        try {
            if (hasEarlyRow && !mayHaveLostRow && isDirect()) {
                // The driver has not reconnected. If it does so now, the new session has no branch to end.
                executeTogether(prepare);
            } else if (hasEarlyRow) {
                session.execute("IF " + isSameSession() + " THEN " + row.replaceFirst("INSERT", "INSERT IGNORE")
                        + prepare + "; ELSE SIGNAL SQLSTATE '08006' SET MESSAGE_TEXT = '" + LOST + "'; END IF");
            } else {
                writeRow("IF " + isSameSession() + " THEN " + row + prepare + "; END IF");
            }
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
        try {
            if (isDetached) {
                // Otherwise the server takes the statement for a part of another transaction, and refuses it.
                session.connection.setAutoCommit(true);
            }
            driver.rollback(xid);
        } catch (SQLException error) {
            throw XaErrors.create(XAException.XAER_RMFAIL, error.getMessage(), error);
        } finally {
            boolean isIncomplete = wasWarned || KeptWrites.hasWarning(session.connection);
            hasKeptWrites = isIncomplete && !KeptWrites.isOnlyTemporary(session.connection);
        }
    }

    @Override
    boolean hasKeptWrites() {
        return hasKeptWrites;
    }

    @Override
    public int prepare(Xid xid) throws XAException {
        try {
            int answer = isEndDeferred ? prepareInOneStatement((BranchXid) xid) : prepareAfterEnd((BranchXid) xid);
            if (detaches && answer == XA_OK) {
                noticeDetachment();
            }
            return answer;
        } catch (SQLException error) {
            throw XaErrors.create(XAException.XAER_RMFAIL, error.getMessage(), error);
        }
    }

    private int prepareAfterEnd(BranchXid xid) throws XAException, SQLException {
        if (usesReplayMode()) {
            session.execute(prepareInReplayMode(xid));
            return XA_OK;
        }
        try {
            return driver.prepare(xid);
        } catch (XAException error) {
            throw disconnectIfRolledBack(error);
        }
    }

    private void noticeDetachment() throws SQLException {
        if (usesReplayMode() && !hasDetachedBefore) {
            Detachment.requireDetached(session.connection);
            hasDetachedBefore = true;
        }
        Detachment.informDriver(session.connection, driver);
        isDetached = true;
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
