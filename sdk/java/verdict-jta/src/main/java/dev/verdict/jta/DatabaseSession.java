package dev.verdict.jta;

import dev.verdict.jta.internal.Proxies;
import dev.verdict.jta.internal.SessionSettings;
import dev.verdict.jta.internal.db.Effects;
import dev.verdict.jta.internal.db.LazyAutoCommit;
import dev.verdict.jta.internal.db.TextKind;
import dev.verdict.jta.internal.tenants.HandleSetup;
import dev.verdict.jta.internal.tenants.Routines;
import dev.verdict.jta.internal.tenants.WatchedSession;
import dev.verdict.jta.internal.xa.XaErrors;
import io.agroal.api.transaction.TransactionAware;
import jakarta.transaction.SystemException;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Arrays;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentSkipListMap;
import java.util.function.BooleanSupplier;
import java.util.regex.Pattern;
import javax.sql.ConnectionEventListener;
import javax.sql.StatementEventListener;
import javax.sql.XAConnection;
import javax.sql.XADataSource;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;

/**
 * One connection to a database, beneath the pool. It refuses statements that would run in another transaction than
 * that of their thread, and knows the running statement, which a timeout has to cancel.
 */
final class DatabaseSession implements XAConnection, WatchedSession {
    private static final Logger LOG = System.getLogger(DatabaseSession.class.getName());
    private static final Pattern BEGINS = Pattern.compile("(?i)\\s*(BEGIN|START)\\b");
    private static final Pattern ROLLS_BACK_PART = Pattern.compile("(?i)\\bROLLBACK\\s++(\\w++\\s++)?TO\\b");
    private static final Pattern CHANGES_SESSION =
            Pattern.compile("(?i)\\s*(USE|SET(?!\\s+(LOCAL|TRANSACTION|CONSTRAINTS)\\b))\\b");

    /** Without the checks: for the statements of the transaction manager. */
    final Connection connection;
    final HandleSetup setup = new HandleSetup();
    final VerdictTransactionManager manager;
    final DatabaseResource resource;
    final LazyAutoCommit autoCommit;
    private final SessionSettings settings;
    /** Those that the application has taken in the transaction, and not closed. */
    final Set<Object> openHandles = ConcurrentHashMap.newKeySet();
    /** Whether the application may hold an object of the driver, whose calls nothing sees. */
    volatile boolean isExposed;
    /** Whether it was taken for a local transaction within the thread's. */
    volatile boolean isLocal;
    /** False while only the pool uses it, whose validation and interceptors run in the thread of any transaction. */
    volatile boolean isLent;
    /** Of the branch's statements, in a called service. */
    volatile Effects effects = Effects.NONE;
    /** The flag of the connection. MySQL's driver would ask the server for it. */
    volatile boolean isReadOnly;
    /** Whether that flag is from a method of a called service, whose request may write afterwards. */
    volatile boolean isForReadOnlyMethod;
    /** By the name of the setter. The catalog comes first, because it contains the schema. */
    private final Map<String, SavedSetting> savedSettings = new ConcurrentSkipListMap<>();
    private final Routines routines;
    private final XAConnection driver;
    private volatile JtaTransaction transaction;
    private volatile TransactionAware pooled;
    private volatile XaBranch branch;
    private volatile Statement running;
    private volatile Thread runner;
    /** Whether the next statement rolls back to a savepoint, which may be older than the branch's name. */
    private volatile boolean mayUndoName;
    private volatile boolean isDisconnected;
    /** Why the branch accepts no further statement, or null. */
    private volatile String earlyEnd;
    private volatile boolean mayHaveBegunInSql;
    private volatile boolean wasChangedInSql;
    /** Saves the round trip of a rollback after each branch. */
    private volatile boolean isBranchFinished;

    @FunctionalInterface
    interface ResourceFactory {
        DatabaseResource create(DatabaseSession session, XAResource driver) throws SQLException;
    }

    @FunctionalInterface
    interface SavedSetting {
        void restore() throws SQLException;
    }

    private DatabaseSession(VerdictTransactionManager manager, XAConnection driver, ResourceFactory resources,
            Routines routines) throws SQLException {
        this.manager = manager;
        this.routines = routines;
        this.driver = driver;
        connection = driver.getConnection();
        autoCommit = new LazyAutoCommit(connection);
        resource = resources.create(this, driver.getXAResource());
        settings = resource.accessSettings();
    }

    static DatabaseSession open(VerdictTransactionManager manager, XADataSource source, ResourceFactory resources,
            Routines routines) throws SQLException {
        XAConnection driver = source.getXAConnection();
        try {
            return new DatabaseSession(manager, driver, resources, routines);
        } catch (SQLException | RuntimeException error) {
            driver.close();
            throw error;
        }
    }

    void bind(JtaTransaction next, TransactionAware handle) {
        transaction = next;
        pooled = handle;
        branch = null;
        earlyEnd = null;
        effects = Effects.NONE;
        resource.updates.reset();
        wasChangedInSql = false;
        openHandles.clear();
        isForReadOnlyMethod = false;
    }

    /**
     * A read-only transaction cannot become writable, so the branch starts again once its method has returned. It keeps
     * the connection, because Hibernate may hold that for the whole request.
     */
    void restartAfterReadOnlyMethod() throws SQLException {
        JtaTransaction own = transaction;
        XaBranch added = branch;
        if (!isForReadOnlyMethod || own == null || added == null || own.isInReadOnlyMethod || own.isDoomed()) {
            return;
        }
        isForReadOnlyMethod = false;
        try {
            if (added.hasStarted()) {
                if (resource.beforePrepare(added.xid)) {
                    throw new SQLException("it may have written, so remove its readOnly");
                }
                // A rollback would also undo the settings of the session, such as its schema.
                resource.end(added.xid, XAResource.TMSUCCESS);
                resource.commit(added.xid, true);
            }
            getConnection().setReadOnly(false);
            if (added.hasStarted()) {
                resource.start(added.xid, XAResource.TMNOFLAGS);
            }
        } catch (XAException | SQLException | RuntimeException error) {
            earlyEnd = "could not go on after a read-only method: " + XaErrors.describe(error);
            own.doom(resource.name + ": " + earlyEnd, error);
            throw new SQLException(resource.name + ": " + earlyEnd, "25000", error);
        }
    }

    /** Whether a read-only method uses a connection that its request has taken for writing. */
    private boolean isLentToReadOnlyMethod(JtaTransaction own) {
        return own != null && own.isInReadOnlyMethod && !isForReadOnlyMethod;
    }

    /** For the databases that ignore {@link DatabaseResource#forbidWrites}. */
    private void refuseWrite(Statement statement, Object result) throws SQLException {
        JtaTransaction own = transaction;
        if (isLentToReadOnlyMethod(own) && hasChangedRows(statement, result) && resource.confirmsWrite()) {
            SQLException error = new SQLException(resource.name + ": a read-only method has changed rows", "25006");
            own.doom(error.getMessage(), error);
            throw error;
        }
    }

    static boolean hasChangedRows(Statement statement, Object result) throws SQLException {
        return result instanceof Number count && count.longValue() > 0
                || result instanceof int[] batch && Arrays.stream(batch).anyMatch(each -> each != 0)
                || result instanceof long[] largeBatch && Arrays.stream(largeBatch).anyMatch(each -> each != 0)
                || Boolean.FALSE.equals(result) && statement.getUpdateCount() > 0;
    }

    void startLater(XaBranch added) {
        branch = added;
    }

    @Override
    public String resourceName() {
        return resource.name;
    }

    @Override
    public SessionSettings settings() {
        return settings;
    }

    @Override
    public boolean hasStartedBranch() {
        XaBranch own = branch;
        return own != null && own.hasStarted();
    }

    /** Call it before the application gets an object of the driver. */
    void expose() throws SQLException {
        isExposed = true;
        JtaTransaction own = transaction;
        if (own != null) {
            own.noticeWrite();
        }
        if (hasStartedBranch()) {
            startBranch();
        }
        resource.expectRollback();
    }

    /** Call it before any work. Does nothing outside of a transaction. */
    @Override
    public void startBranch() throws SQLException {
        startBranch(TextKind.OTHER);
    }

    private void startBranch(TextKind next) throws SQLException {
        JtaTransaction own = transaction;
        XaBranch added = branch;
        if (own == null || added == null) {
            return;
        }
        restartAfterReadOnlyMethod();
        try {
            if (!added.hasStarted()) {
                own.startBranch(added);
            }
        } catch (SystemException error) {
            throw new SQLException(error.getMessage(), "25000", error);
        }
        if (own.isRunning()) {
            resource.beforeWork(next == TextKind.DATA && !isExposed);
            own.names.writeMissing();
            resource.forbidWrites(isLentToReadOnlyMethod(own) && next != TextKind.ISOLATION);
        }
    }

    /** See {@link JtaTransaction#countWorkBeside}. */
    long countOtherWork() {
        JtaTransaction own = transaction;
        return own == null ? 0 : own.countWorkBeside(resource);
    }

    /** Returns whether entities had changes. Only the starter knows them. */
    boolean flushEntities() {
        JtaTransaction own = transaction;
        return own != null && own.values.get(SessionConnection.FLUSH) instanceof BooleanSupplier flush
                && flush.getAsBoolean();
    }

    /** Whether this thread can send a statement in the branch without waiting for another thread's. */
    boolean isAvailable() {
        return !isDisconnected && earlyEnd == null && (running == null || runner == Thread.currentThread());
    }

    boolean needsName() {
        JtaTransaction own = transaction;
        return own != null && own.names.isActive();
    }

    boolean isInCalledService() {
        JtaTransaction own = transaction;
        return own != null && own.isJoined();
    }

    /** Until the transaction's timeout, rounded up. 0 if that does not fit into a name. */
    long secondsLeft() {
        JtaTransaction own = transaction;
        long seconds = own == null ? 0 : Math.max(0, own.millisLeft()) / 1000 + 1;
        return seconds < 1 << 22 ? seconds : 0;
    }

    boolean isDisconnected() {
        return isDisconnected;
    }

    /** The pool drops the connection after the transaction. */
    void retire() {
        if (pooled != null) {
            pooled.setFlushOnly();
        }
    }

    TextKind inspectSql(String sql) {
        // A transaction that began with a statement is open although the connection reports auto-commit.
        if (transaction == null && BEGINS.matcher(sql).lookingAt()) {
            mayHaveBegunInSql = true;
        }
        JtaTransaction own = transaction;
        if (HandleSetup.mayCount(sql)) {
            setup.add(sql, sql);
        }
        if (own != null && own.isJoined()) {
            effects = effects.after(sql);
            if (!HandleSetup.isSetting(sql) && !TextKind.isQuery(sql)) {
                own.noticeWrite();
            }
        }
        if (TextKind.isData(sql)) {
            return TextKind.DATA;
        }
        if (needsName() && ROLLS_BACK_PART.matcher(sql).find()) {
            mayUndoName = true;
        }
        if (CHANGES_SESSION.matcher(sql).lookingAt()) {
            wasChangedInSql = true;
        }
        if (resource.wouldEnd(sql)) {
            return TextKind.END;
        }
        return resource.wouldCommit(sql) ? TextKind.COMMIT : TextKind.ofOther(sql);
    }

    @Override
    public Map<String, Boolean> findChanges(String call) throws SQLException {
        Map<String, Boolean> changes = routines.findChanges(this, call);
        if (changes.containsValue(false)) {
            wasChangedInSql = true;
        }
        return changes;
    }

    @Override
    public Set<String> findHiddenChanges() throws SQLException {
        return routines.findAll(this);
    }

    /** The application is about to call {@code setSchema} or {@code setCatalog}, which the pool does not undo. */
    void saveSetting(String setter) throws SQLException {
        if (!savedSettings.containsKey(setter)) {
            savedSettings.put(setter, setter.equals("setSchema") ? resource.saveSchema() : resource.saveCatalog());
        }
    }

    /** Runs before the pool turns auto-commit on again, which would commit. Returns whether the session is clean. */
    boolean reset() {
        try {
            if (!isDisconnected) {
                rollBackLeftovers();
                restoreSettings();
            }
        } catch (SQLException | RuntimeException error) {
            LOG.log(Level.WARNING, "could not reset a connection of " + resource.name + ": " + error);
            disconnect();
        }
        savedSettings.clear();
        isLocal = false;
        isLent = false;
        mayHaveBegunInSql = false;
        isBranchFinished = false;
        return !isDisconnected;
    }

    private void rollBackLeftovers() throws SQLException {
        boolean isAutoCommit = connection.getAutoCommit();
        if (isAutoCommit ? mayHaveBegunInSql || resource.hasLostAutoCommit() : !isBranchFinished) {
            if (isAutoCommit) {
                connection.setAutoCommit(false);
            }
            resource.expectRollback();
            connection.rollback();
            // The pool does that only if auto-commit was turned off through JDBC.
            connection.setAutoCommit(true);
        }
    }

    private void restoreSettings() throws SQLException {
        for (SavedSetting each : savedSettings.values()) {
            if (!connection.getAutoCommit()) {
                connection.setAutoCommit(true);
            }
            each.restore();
        }
    }

    /** Returns the connection to the pool, which drops it if it is disconnected. */
    void release() {
        TransactionAware handle = pooled;
        // Closes the application's handles before the next user can get the connection.
        handle.transactionBeforeCompletion(false);
        // The owner of an open handle can no longer undo its USE or SET.
        if (isDisconnected || wasChangedInSql && !openHandles.isEmpty()) {
            handle.setFlushOnly();
        }
        isBranchFinished = hasStartedBranch();
        bind(null, null);
        try {
            handle.transactionEnd();
        } catch (SQLException error) {
            LOG.log(Level.WARNING, "could not return a connection of " + resource.name + " to the pool", error);
        }
    }

    /** A server that waits for a lock does not notice a closed connection, so the statement is cancelled first. */
    void disconnect() {
        if (isDisconnected) {
            return;
        }
        isDisconnected = true;
        try {
            Statement statement = running;
            if (statement != null) {
                statement.cancel();
            }
        } catch (SQLException | RuntimeException error) {
            LOG.log(Level.WARNING, "could not cancel a statement at " + resource.name + ": " + error);
        }
        try {
            connection.abort(Runnable::run);
        } catch (SQLException | RuntimeException error) {
            boolean wasClosed = error instanceof SQLException sql && "08003".equals(sql.getSQLState());
            LOG.log(wasClosed ? Level.DEBUG : Level.WARNING,
                    "could not abort a connection of " + resource.name + ": " + error);
        }
    }

    void execute(String sql) throws SQLException {
        try (Statement statement = connection.createStatement()) {
            statement.execute(sql);
        }
    }

    private void checkTransaction() throws SQLException {
        JtaTransaction own = transaction;
        JtaTransaction current = manager.current();
        String problem = null;
        if (own != null && !own.isRunning()) {
            problem = own.describeState();
        } else if (isDisconnected) {
            problem = "the connection was closed by the transaction manager";
        } else if (earlyEnd != null) {
            problem = earlyEnd;
        } else if (own == null && current != null && isLent && !isLocal) {
            problem = "the connection was taken before " + current + " began, and would commit by itself: take another";
        } else if (own != null && own != current && (current != null || own.threads.get() == 0)) {
            problem = "the connection belongs to " + own + ", which is suspended: take another";
        }
        if (problem != null) {
            throw new SQLException(resource.name + ": " + problem, "25000");
        }
        if (own != null) {
            own.aborts.checkStatement();
        }
    }

    /** Runs a statement of the application. {@code kind} is from {@link #inspectSql}. */
    Object run(Statement statement, TextKind kind, Proxies.Call call) throws Throwable {
        runner = Thread.currentThread();
        running = statement;
        try {
            checkTransaction();
            if (kind == TextKind.END) {
                refuseEnd();
            }
            resource.beforeStatement();
            startBranch(kind);
            if (kind == TextKind.COMMIT && transaction != null) {
                resource.expectCommitByStatement();
            } else if (kind == TextKind.CALL) {
                resource.expectRollback();
            }
            Object result;
            try {
                result = call.proceed();
            } catch (SQLException error) {
                noticeEarlyEnd(error);
                throw resource.explain(error);
            }
            noticeEarlyEnd(null);
            resource.noticeResult(statement, result);
            if (mayUndoName && kind != TextKind.DATA) {
                mayUndoName = false;
                resource.isNamed.set(false);
            }
            refuseWrite(statement, result);
            if (!(result instanceof ResultSet) && !Boolean.TRUE.equals(result)) {
                resource.updates.increment();
            }
            return result;
        } finally {
            running = null;
        }
    }

    /** The application may ignore the error, and work that it has given up would then commit. */
    private void refuseEnd() throws SQLException {
        JtaTransaction own = transaction;
        if (own != null) {
            SQLException error = new SQLException(resource.name + ": the application must not end the transaction with "
                    + "a statement such as COMMIT or ROLLBACK: remove it, and leave that to the transaction manager",
                    "2D000");
            own.doom(error.getMessage(), error);
            throw error;
        }
    }

    /** Later statements would run in a transaction of their own, which a second COMMIT would commit. */
    private void noticeEarlyEnd(SQLException failure) {
        JtaTransaction own = transaction;
        if (own == null || isDisconnected) {
            return;
        }
        if (resource.hasEndedByStatement(failure != null)) {
            earlyEnd = "the application must not end the transaction with a statement such as COMMIT";
        } else if (resource.recovery != null && failure != null && isRollback(failure)) {
            // Some XA drivers would go on with an empty transaction, and prepare that.
            earlyEnd = "the database has rolled the transaction back";
        } else {
            if (own.isInReadOnlyMethod && failure != null) {
                own.noticeFailedRead();
            }
            return;
        }
        own.doom(resource.name + ": " + earlyEnd, failure);
    }

    private static boolean isRollback(SQLException error) {
        return error.getSQLState() != null && error.getSQLState().startsWith("40");
    }

    @Override
    public Connection getConnection() {
        return SessionConnection.wrap(this);
    }

    @Override
    public XAResource getXAResource() {
        return resource;
    }

    @Override
    public void close() throws SQLException {
        try {
            if (!resource.closesLater(driver::close)) {
                driver.close();
            }
        } catch (SQLException error) {
            // Drivers try to roll back on the aborted connection.
            if (!isDisconnected) {
                throw error;
            }
        }
    }

    @Override
    public void addConnectionEventListener(ConnectionEventListener listener) {
        driver.addConnectionEventListener(listener);
    }

    @Override
    public void removeConnectionEventListener(ConnectionEventListener listener) {
        driver.removeConnectionEventListener(listener);
    }

    @Override
    public void addStatementEventListener(StatementEventListener listener) {
        driver.addStatementEventListener(listener);
    }

    @Override
    public void removeStatementEventListener(StatementEventListener listener) {
        driver.removeStatementEventListener(listener);
    }
}
