package dev.verdict.jta;

import dev.verdict.jta.internal.SessionSettings;
import dev.verdict.jta.internal.db.DeferredTriggers;
import dev.verdict.jta.internal.db.Effects;
import dev.verdict.jta.internal.db.KnownServer;
import dev.verdict.jta.internal.db.PostgresText;
import dev.verdict.jta.internal.xa.BranchXid;
import dev.verdict.jta.internal.xa.XaErrors;
import dev.verdict.v1.CheckDatabaseRequest;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;

/**
 * Branches in PostgreSQL, with plain SQL. The driver's XAResource is not used: the cluster would not find its names,
 * and it reports success when PostgreSQL has rolled back because of an error that the application ignored.
 */
final class PostgresResource extends DatabaseResource {
    /** The position in the log, and the server's start. After a failover, they show whether the branch is kept. */
    static final String POSITION = "CASE WHEN pg_current_xact_id_if_assigned() IS NOT NULL "
            + "AND to_regproc('aurora_version') IS NULL THEN concat(pg_current_wal_insert_lsn() - '0/0', '-', "
            + "(extract(epoch FROM pg_postmaster_start_time()) * 1000)::int8) END";
    /** With the numbers the cluster can find out later whether the branch was committed. */
    private static final String EVIDENCE = """
            SELECT current_setting('verdict.branch', true), pg_current_xact_id_if_assigned()::text::int8,
                extract(epoch FROM pg_postmaster_start_time())::text,""" + POSITION
            + ", (" + DeferredTriggers.IS_LOGIN_ROLE + ")::text";
    /** Aurora refuses pg_current_wal_lsn() unless wal_level is logical. */
    private static final String IDENTITY = """
            SELECT (SELECT system_identifier FROM pg_control_system()),
                CASE WHEN to_regproc('aurora_version') IS NULL
                THEN ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int8
                WHEN NOT pg_is_in_recovery() THEN (SELECT timeline_id::int8 FROM pg_control_checkpoint()) END,
            """ + KnownServer.STARTED_AT;
    /**
     * PREPARE TRANSACTION and COMMIT have rolled back after these errors. A further statement could wait for a pooler's
     * connection, and keep the other branches prepared meanwhile.
     */
    private static final List<String> ROLLED_BACK = List.of("0A000", "23", "40", "53200", "55000", "P0");
    private static final String MARK = "SELECT current_setting('verdict.branch', true)";
    private static final String OPEN_SESSION = "SELECT current_setting('search_path')";
    /** RESET ALL empties the mark. This lock then shows that the transaction is the same. It takes no snapshot. */
    private static final String LOCK = "LOCK pg_catalog.pg_settings IN ROW SHARE MODE";
    private static final String FIND_LOCK = "SELECT 1 FROM pg_locks WHERE pid = pg_backend_pid() "
            + "AND relation = 'pg_catalog.pg_settings'::regclass AND mode = 'RowShareLock'";
    /** A write to a foreign table takes no transaction number. With one, PREPARE refuses the branch. */
    private static final String NUMBER_IF_FOREIGN_WRITE = """
            SELECT pg_current_xact_id()::text::int8 WHERE EXISTS (SELECT FROM pg_foreign_table)
                AND EXISTS (SELECT FROM pg_locks JOIN pg_foreign_table ON ftrelid = relation
                    WHERE pid = pg_backend_pid() AND mode NOT IN ('AccessShareLock', 'RowShareLock'))""";
    /** A COMMIT has to run the query of such a cursor, fails with this text, and rolls back. */
    private static final String GUARD = "DECLARE verdict_guard CURSOR WITH HOLD FOR "
            + "SELECT current_setting('the application must not end the transaction')";
    /** After a longer pause, a query precedes COMMIT: if the session is lost, that makes the rollback certain. */
    private static final long FRESH_REPLY_NANOS = 1_000_000;
    /** System and timeline, by resource and the start of its server. Neither changes while a server takes writes. */
    private static final Map<String, List<String>> IDENTITIES = new ConcurrentHashMap<>();
    /** The server on which a branch has last written, by where its connection led when it was opened. */
    private static final Map<CheckDatabaseRequest, KnownServer> KNOWN_SERVERS = new ConcurrentHashMap<>();
    /** Where a branch has ended its work with another role. Later ones are expected to. */
    private static final Set<CheckDatabaseRequest> CHANGES_ROLES = ConcurrentHashMap.newKeySet();

    private final boolean isGuarded;
    private final String searchPath;
    /** With another driver, only the mark shows the end of a transaction. */
    private final PgJdbc pgJdbc;
    /** The mark costs a round trip, so it is set only before work that could end the transaction. */
    private final AtomicBoolean isMarked = new AtomicBoolean();
    /** Whether the server has reported the branch's transaction as open. */
    private volatile boolean hasBegun;
    private volatile long repliedAt;
    /** Null until it is read. Empty if the branch has written nothing. */
    private String evidence;
    /** Whether the mark was found after the application's last statement. */
    private boolean isIntact;
    /** Whether a statement was seen to change rows. */
    private volatile boolean hasWritten;
    /** Set while the checks are left to the message that prepares. */
    private KnownServer assumed;
    /** Whether no later branch has deferred triggers. */
    private boolean isLast;
    private boolean keepsTurn;
    private boolean mayBePrepared;
    private volatile boolean mayHaveCommitted;
    private volatile Xid current;
    /** The agent counts from the start of the database's transaction, which is no earlier than that of the branch. */
    private volatile long secondsAtStart;
    private volatile boolean areWritesForbidden;

    PostgresResource(String name, DatabaseSession session, XAResource driver, boolean isGuarded) throws SQLException {
        super(DatabaseLocations.locatePostgres(name, session.connection), session, driver);
        this.isGuarded = isGuarded;
        pgJdbc = PgJdbc.probe(name, session.connection);
        try (Statement statement = session.connection.createStatement();
                ResultSet row = statement.executeQuery(OPEN_SESSION)) {
            row.next();
            searchPath = row.getString(1);
        }
    }

    @Override
    SessionSettings accessSettings() {
        // Local, because the application may have used SET LOCAL.
        return new SessionSettings.Postgres(session.connection, true);
    }

    /** {@code setSchema} replaces the whole search path, and {@code getSchema} returns only one of its entries. */
    @Override
    DatabaseSession.SavedSetting saveSchema() {
        return () -> {
            try (PreparedStatement statement =
                    session.connection.prepareStatement("SELECT set_config('search_path', ?, false)")) {
                statement.setString(1, searchPath);
                statement.execute();
            }
        };
    }

    /** {@code position} may be null. */
    static String formatEvidence(String transaction, String system, String timeline, String position) {
        return transaction + "@" + system + "/" + timeline + (position == null ? "" : "+" + position);
    }

    private static String gid(Xid xid) {
        return ((BranchXid) xid).postgresGid();
    }

    private static String afterCommit(Xid xid) {
        return "after " + gid(xid);
    }

    @Override
    public void start(Xid xid, int flags) throws XAException {
        evidence = null;
        isIntact = false;
        hasWritten = false;
        assumed = null;
        isLast = false;
        keepsTurn = false;
        mayBePrepared = false;
        mayHaveCommitted = false;
        current = xid;
        secondsAtStart = session.secondsLeft();
        isNamed.set(false);
        hasBegun = false;
        areWritesForbidden = false;
        isMarked.set(false);
        try {
            beforeWork(!isGuarded && pgJdbc.state().equals("IDLE") && !session.connection.getAutoCommit());
        } catch (SQLException error) {
            throw XaErrors.create(XAException.XAER_RMFAIL, error.getMessage(), error);
        }
    }

    @Override
    void beforeWork(boolean isHarmless) throws SQLException {
        noticeUnseenEnd();
        // A failed transaction accepts no mark, and would lose it with its end anyway.
        if (!isHarmless && !isMarked.getAndSet(true) && !pgJdbc.state().equals("FAILED")) {
            // The mark is gone if the application ends the transaction itself. Only a commit leaves the first value.
            session.execute("SET verdict.branch = '" + afterCommit(current) + "'; SET LOCAL verdict.branch = '"
                    + gid(current) + "'; " + LOCK + (isGuarded ? "; " + GUARD : ""));
        }
    }

    @Override
    boolean isReadyForName() {
        return !pgJdbc.state().equals("FAILED") && !(session.isExposed && pgJdbc.mayBeCopying());
    }

    @Override
    void writeName(BranchXid xid) throws SQLException {
        // The statement would begin a new transaction, and so hide the end.
        noticeUnseenEnd();
        // The server reports each change to the driver, so this sends nothing.
        String own = Objects.requireNonNullElse(session.connection.getClientInfo("ApplicationName"), "");
        String escaped = xid.sessionName(own, secondsAtStart).replace("\\", "\\\\").replace("'", "''");
        session.execute("SET LOCAL application_name = E'" + escaped + "'");
    }

    @Override
    void noticeResult(Statement statement, Object result) throws SQLException {
        hasWritten = hasWritten || DatabaseSession.hasChangedRows(statement, result);
    }

    @Override
    boolean hasDeferredTriggers() {
        return true;
    }

    /** A branch without a mark has run only statements that cannot end its transaction. */
    @Override
    void allowLateChecks() {
        isLast = true;
        if (hasWritten && evidence == null && !isMarked.get() && pgJdbc.state().equals("OPEN")) {
            assumed = KNOWN_SERVERS.get(location);
        }
    }

    @Override
    boolean keepsTurn() {
        return keepsTurn;
    }

    private String leaveRole() {
        return CHANGES_ROLES.contains(location) ? DeferredTriggers.LEAVE_ROLE : "";
    }

    @Override
    boolean canForbidWrites() {
        return true;
    }

    /** The mode that is set within a savepoint ends with it. */
    @Override
    void forbidWrites(boolean forbids) throws SQLException {
        if (forbids != areWritesForbidden) {
            session.execute(forbids ? "SAVEPOINT verdict_read_only; SET TRANSACTION READ ONLY"
                    : "RELEASE SAVEPOINT verdict_read_only");
            areWritesForbidden = forbids;
        }
    }

    /** The branch then counts as one that has lost its mark. */
    private void noticeUnseenEnd() {
        if (hasBegun && !isMarked.get() && pgJdbc.state().equals("IDLE")) {
            isMarked.set(true);
            mayHaveCommitted = true;
        }
    }

    @Override
    void startEmpty(BranchXid xid) throws SQLException, XAException {
        session.connection.setAutoCommit(false);
        start(xid, TMNOFLAGS);
        session.execute("SELECT pg_current_xact_id()");
    }

    @Override
    boolean wouldEnd(String sql) {
        return PostgresText.endsTransaction(sql);
    }

    @Override
    boolean hasEndedByStatement(boolean hasFailed) {
        boolean hasEnded = pgJdbc.state().equals("IDLE");
        repliedAt = System.nanoTime() - (hasFailed ? FRESH_REPLY_NANOS : 0);
        hasBegun |= !hasEnded;
        if (!hasBegun && !isMarked.get()) {
            // The driver has sent nothing, as for an empty batch.
            return false;
        }
        // A COMMIT that fails rolls back.
        mayHaveCommitted |= hasEnded && !hasFailed;
        return hasEnded;
    }

    @Override
    boolean mayHaveCommitted() {
        return mayHaveCommitted;
    }

    private void readEvidence(Xid xid) throws XAException {
        if (evidence != null) {
            return;
        }
        try {
            // Deferred triggers may write.
            forbidWrites(false);
            String triggers = isLast ? "false" : DeferredTriggers.MAY_EXIST;
            List<String> row = queryInBranch(leaveRole() + EVIDENCE + ", (" + triggers + ")::text", xid);
            if (!row.get(4).equals("true")) {
                CHANGES_ROLES.add(location);
                session.execute(DeferredTriggers.LEAVE_ROLE);
            }
            keepsTurn = row.get(5).equals("true");
            String number = row.get(1);
            if (number == null) {
                number = queryRow(NUMBER_IF_FOREIGN_WRITE).stream().findFirst().orElse(null);
            }
            String server = name + " " + row.get(2);
            if (number != null && !IDENTITIES.containsKey(server)) {
                IDENTITIES.put(server, queryRow(IDENTITY));
            }
            List<String> identity = IDENTITIES.get(server);
            String position = row.get(3);
            if (row.get(1) != null) {
                String startedMs = position == null ? null : position.split("-")[1];
                KNOWN_SERVERS.put(location,
                        new KnownServer(identity.get(2), identity.get(0) + "/" + identity.get(1), startedMs));
            }
            evidence = number == null ? "" : formatEvidence(number, identity.get(0), identity.get(1), position);
        } catch (SQLException error) {
            throw XaErrors.create(XAException.XA_RBROLLBACK, error.getMessage(), error);
        }
    }

    /**
     * Returns the row of a query whose first column is the mark, and lifts the guard. Fails if an earlier statement
     * has failed.
     */
    private List<String> queryInBranch(String sql, Xid xid) throws SQLException {
        noticeUnseenEnd();
        List<String> row = queryRow(isGuarded ? "CLOSE verdict_guard; " + sql : sql);
        if (isMarked.get() && !isSameTransaction(row.get(0), xid)) {
            mayHaveCommitted = true;
            throw new SQLException("the application ended the transaction itself", "25000");
        }
        isIntact = true;
        return row;
    }

    private boolean isSameTransaction(String mark, Xid xid) throws SQLException {
        return gid(xid).equals(mark) || "".equals(mark) && !queryRow(FIND_LOCK).isEmpty();
    }

    /** Empty if there is no row. As a prepared statement the query is planned once for each connection. */
    private List<String> queryRow(String sql) throws SQLException {
        try (PreparedStatement statement = session.connection.prepareStatement(sql)) {
            return readRow(statement, statement.execute());
        }
    }

    private static List<String> readRow(Statement statement, boolean beginsWithRows) throws SQLException {
        boolean hasRows = beginsWithRows;
        while (!hasRows && statement.getUpdateCount() != -1) {
            hasRows = statement.getMoreResults();
        }
        ResultSet row = statement.getResultSet();
        List<String> values = new ArrayList<>();
        if (row.next()) {
            for (int column = 1; column <= row.getMetaData().getColumnCount(); column++) {
                values.add(row.getString(column));
            }
        }
        return values;
    }

    @Override
    boolean isLookUp(BranchXid xid) throws XAException {
        return session.effects != Effects.ANY && isReadOnly(xid);
    }

    @Override
    boolean beforePrepare(BranchXid xid) throws XAException {
        return !isReadOnly(xid);
    }

    @Override
    boolean isReadOnly(BranchXid xid) throws XAException {
        if (assumed != null) {
            return false;
        }
        readEvidence(xid);
        return evidence.isEmpty();
    }

    @Override
    public void end(Xid xid, int flags) throws XAException {
        if (flags == TMSUCCESS && assumed == null) {
            requireIntact(xid);
        }
    }

    /** Without evidence the branch commits in one phase, and COMMIT would hide an earlier error. */
    private void requireIntact(Xid xid) throws XAException {
        try {
            isIntact |= !isMarked.get() && pgJdbc.state().equals("OPEN")
                    && System.nanoTime() - repliedAt < FRESH_REPLY_NANOS;
            if (!isIntact) {
                queryInBranch(MARK, xid);
            }
        } catch (SQLException error) {
            throw XaErrors.create(XAException.XA_RBROLLBACK, error.getMessage(), error);
        }
    }

    @Override
    String payload() {
        return Objects.requireNonNullElse(evidence, "");
    }

    @Override
    boolean canDetach() {
        return true;
    }

    @Override
    boolean acceptSettlement() {
        try {
            session.connection.setAutoCommit(true);
        } catch (SQLException lost) {
            session.disconnect();
        }
        return true;
    }

    @Override
    boolean wasCommitted(BranchXid xid) throws SQLException {
        return queryRow("SELECT pg_xact_status('" + evidence.split("@")[0] + "')").contains("committed");
    }

    @Override
    public int prepare(Xid xid) throws XAException {
        String prepare = "PREPARE TRANSACTION '" + gid(xid) + "'";
        if (assumed != null && checkAndPrepare(prepare)) {
            return XA_OK;
        }
        try {
            assumed = null;
            if (isReadOnly((BranchXid) xid)) {
                return XA_RDONLY;
            }
        } catch (XAException error) {
            rollback(xid);
            throw error;
        }
        mayBePrepared = true;
        finishWork(prepare);
        return XA_OK;
    }

    @Override
    boolean staysOpen() {
        return true;
    }

    /** Takes one message. Returns false if an assumption was wrong, and nothing is prepared. */
    private boolean checkAndPrepare(String prepare) throws XAException {
        String checks = leaveRole() + assumed.selectEvidence();
        try (Statement statement = session.connection.createStatement()) {
            forbidWrites(false);
            mayBePrepared = true;
            evidence = readRow(statement, statement.execute(checks + "; " + prepare)).get(0);
            hasBegun = false;
            return true;
        } catch (SQLException error) {
            if (KnownServer.isWrongAssumption(error) && undoChecks(error)) {
                mayBePrepared = false;
                return false;
            }
            hasBegun = false;
            // A statement before PREPARE can fail with the same SQLSTATE, and leaves the transaction open.
            throw describeFailedEnd(error, pgJdbc.state().equals("IDLE"));
        }
    }

    private boolean undoChecks(SQLException error) {
        try {
            // With autosave, the driver has returned to a savepoint of its own.
            if (pgJdbc.state().equals("FAILED")) {
                session.execute(KnownServer.UNDO);
            }
            return true;
        } catch (SQLException lost) {
            error.addSuppressed(lost);
            return false;
        }
    }

    @Override
    public void commit(Xid xid, boolean onePhase) throws XAException {
        if (onePhase) {
            if (assumed != null) {
                checkForOnePhase(xid);
            }
            finishWork("COMMIT");
        } else {
            settle("COMMIT", xid);
        }
    }

    /** The other branches have proved read-only, so no message prepares this one. */
    private void checkForOnePhase(Xid xid) throws XAException {
        try {
            requireIntact(xid);
        } catch (XAException error) {
            session.disconnect();
            throw error;
        }
    }

    @Override
    public void rollback(Xid xid) throws XAException {
        if (mayBePrepared) {
            settle("ROLLBACK", xid);
            return;
        }
        try {
            noticeUnseenEnd();
            if (!isIntact && isMarked.get() && afterCommit(xid).equals(queryRow("ROLLBACK; " + MARK).get(0))) {
                mayHaveCommitted = true;
            }
            // It sends nothing if no transaction is open.
            session.connection.rollback();
        } catch (SQLException error) {
            throw XaErrors.create(XAException.XAER_RMFAIL, error.getMessage(), error);
        }
    }

    private void finishWork(String sql) throws XAException {
        hasBegun = false;
        try {
            session.execute(sql);
        } catch (SQLException error) {
            throw describeFailedEnd(error, true);
        }
    }

    private XAException describeFailedEnd(SQLException error, boolean mayHaveEnded) {
        int code = isRefusal(error, mayHaveEnded) ? XAException.XA_RBROLLBACK : XAException.XAER_RMFAIL;
        return XaErrors.create(code, error.getMessage(), error);
    }

    /** Only an error that the server has sent in a working session shows that the statement had no effect. */
    private boolean isRefusal(SQLException error, boolean mayHaveEnded) {
        if (error.getSQLState() == null || error.getSQLState().startsWith("08")) {
            return false;
        }
        if (mayHaveEnded && ROLLED_BACK.stream().anyMatch(error.getSQLState()::startsWith)) {
            return true;
        }
        try {
            session.execute("ROLLBACK");
            return true;
        } catch (SQLException lost) {
            error.addSuppressed(lost);
            return false;
        }
    }

    /** The application's SET ROLE holds again after PREPARE, and that role may not end the branch. */
    private void executeAsLoginRole(String sql) throws SQLException {
        try {
            session.execute(sql);
        } catch (SQLException error) {
            if (!"42501".equals(error.getSQLState())) {
                throw error;
            }
            String role = queryRow("SELECT quote_ident(current_user)").get(0);
            session.execute("SET ROLE NONE");
            session.execute(sql);
            try {
                session.execute("SET ROLE " + role);
            } catch (SQLException lost) {
                // The branch has ended. The next user must not inherit the wrong role.
                session.disconnect();
            }
        }
    }

    private void settle(String verb, Xid xid) throws XAException {
        try {
            // The statement cannot run inside a transaction.
            session.connection.setAutoCommit(true);
            executeAsLoginRole(verb + " PREPARED '" + gid(xid) + "'");
        } catch (SQLException error) {
            int code = "42704".equals(error.getSQLState()) ? XAException.XAER_NOTA : XAException.XAER_RMFAIL;
            throw XaErrors.create(code, error.getMessage(), error);
        }
    }
}
