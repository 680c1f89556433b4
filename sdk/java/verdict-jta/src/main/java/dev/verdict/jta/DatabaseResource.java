package dev.verdict.jta;

import dev.verdict.jta.internal.SessionSettings;
import dev.verdict.jta.internal.xa.BranchXid;
import dev.verdict.v1.CheckDatabaseRequest;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.concurrent.atomic.AtomicBoolean;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;

/** The XAResource of a pooled connection. Only the pool enlists it, and nothing delists it before the commit. */
class DatabaseResource extends NamedResource {
    final DatabaseSession session;
    /** Also after a failed attempt, which is not repeated. */
    final AtomicBoolean isNamed = new AtomicBoolean();
    /** Null for a resource of the kind xa. */
    final CheckDatabaseRequest location;

    DatabaseResource(String name, DatabaseSession session, XAResource driver, XaRecovery recovery) {
        super(name, driver, recovery);
        this.session = session;
        location = null;
    }

    /** For a database that an agent of the cluster recovers. */
    DatabaseResource(CheckDatabaseRequest location, DatabaseSession session, XAResource driver) {
        super(location.getResource(), driver, null);
        this.session = session;
        this.location = location;
    }

    @Override
    boolean isDatabase() {
        return true;
    }

    @Override
    boolean takesNames() {
        return location != null;
    }

    @Override
    boolean claimNaming() {
        try {
            return !isNamed.get() && session.isAvailable() && isReadyForName() && !isNamed.getAndSet(true);
        } catch (SQLException lost) {
            return false;
        }
    }

    /** False while a statement of the manager would fail, or disturb the application. */
    boolean isReadyForName() throws SQLException {
        return false;
    }

    /** The application is about to run a statement, so it has finished with the last one's stream of rows. */
    void beforeStatement() {
    }

    void noticeResult(Statement statement, Object result) throws SQLException {
    }

    /** Whether the statements SAVEPOINT, ROLLBACK TO SAVEPOINT and RELEASE SAVEPOINT work in a branch. */
    boolean hasSqlSavepoints() {
        return location != null;
    }

    /** The application is about to work in the branch. {@code isHarmless}: that cannot end the transaction. */
    void beforeWork(boolean isHarmless) throws SQLException {
    }

    boolean canForbidWrites() {
        return false;
    }

    /** Makes a writable branch read-only, or writable again, if the database can do that. */
    void forbidWrites(boolean forbids) throws SQLException {
    }

    /** Whether a read-only method has written, if the driver has reported changed rows. It also does for some reads. */
    boolean confirmsWrite() throws SQLException {
        return !canForbidWrites();
    }

    /** Whether the text surely ends the transaction, and the database would not refuse that in a branch. */
    boolean wouldEnd(String sql) {
        return false;
    }

    /** Whether the text has a statement that the database would take for the commit of a branch. */
    boolean wouldCommit(String sql) {
        return false;
    }

    /** The application is about to run such a text. The connection may be lost before its result is known. */
    void expectCommitByStatement() throws SQLException {
    }

    /** The application may be about to run ROLLBACK, as through a procedure. Call it outside of branches too. */
    void expectRollback() {
    }

    /** Whether the driver runs queries in {@code prepareCall}. Before the branch, they would begin a transaction. */
    boolean looksCallsUp() {
        return false;
    }

    /** The application is about to change the isolation level of a branch that has started. */
    void checkLateIsolation() throws SQLException {
    }

    /** Returns true if it takes the connection over, because closing it now would end a prepared branch. */
    boolean closesLater(AutoCloseable connection) {
        return false;
    }

    /** Whether the application's last statement has ended the branch. An XA branch refuses such statements. */
    boolean hasEndedByStatement(boolean hasFailed) {
        return false;
    }

    /** Whether a statement may have turned auto-commit off although the driver reports that it is on. */
    boolean hasLostAutoCommit() {
        return false;
    }

    /** Returns the error of a statement, or one that adds the remedy. */
    SQLException explain(SQLException error) {
        return error;
    }

    SessionSettings accessSettings() throws SQLException {
        return new SessionSettings.Standard(session.connection);
    }

    DatabaseSession.SavedSetting saveSchema() throws SQLException {
        String schema = session.connection.getSchema();
        return () -> session.connection.setSchema(schema);
    }

    DatabaseSession.SavedSetting saveCatalog() throws SQLException {
        String catalog = session.connection.getCatalog();
        return () -> session.connection.setCatalog(catalog);
    }

    @Override
    void checkDatabase() {
        try {
            if (location != null) {
                session.manager.cluster.checkDatabase(location);
            }
        } catch (IllegalStateException mismatch) {
            session.retire();
            throw mismatch;
        }
    }

    /** Starts a branch that can be prepared although it does no work. */
    void startEmpty(BranchXid xid) throws SQLException, XAException {
        start(xid, TMNOFLAGS);
    }

    @Override
    boolean disconnect() {
        session.disconnect();
        return true;
    }

    @Override
    void release() {
        session.release();
    }
}
