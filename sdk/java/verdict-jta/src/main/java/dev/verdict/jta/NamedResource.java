package dev.verdict.jta;

import dev.verdict.jta.internal.xa.BranchXid;
import java.sql.SQLException;
import java.util.concurrent.atomic.LongAdder;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;

/** An XAResource with its name in the cluster. Subclasses add what their kind of connection needs. */
class NamedResource implements XAResource {
    final String name;
    /** In a database: the statements that have returned no rows. */
    final LongAdder updates = new LongAdder();
    final XAResource driver;
    /** Null if an agent of the cluster recovers the resource. */
    final XaRecovery recovery;

    NamedResource(String name, XAResource driver, XaRecovery recovery) {
        this.name = name;
        this.driver = driver;
        this.recovery = recovery;
    }

    /** What recovery needs to know about the branch. Read before {@code prepare}, and for a database after it. */
    String payload() {
        return recovery.identity(driver);
    }

    /** Whether it is a pooled JDBC connection. */
    boolean isDatabase() {
        return false;
    }

    /** Whether an agent of the cluster can read the name of an open branch. */
    boolean takesNames() {
        return false;
    }

    /** Whether the branch lacks its name, and can get it now. If so, the caller has to call {@link #writeName}. */
    boolean claimNaming() {
        return false;
    }

    void writeName(BranchXid xid) throws SQLException {
    }

    /** Whether the branch is known to have written nothing. It stays open, since its commit can have effects. */
    boolean isReadOnly(BranchXid xid) throws XAException {
        return false;
    }

    /** In a called service: whether the branch leaves nothing for the outcome, neither writes nor locks. */
    boolean isLookUp(BranchXid xid) throws XAException {
        return false;
    }

    /** Throws if the application has given the branch's work up, and the resource has kept it. */
    void checkWork() throws XAException {
    }

    /** Whether the rollback has left changes in a table without transactions. */
    boolean hasKeptWrites() {
        return false;
    }

    boolean hasDeferredTriggers() {
        return false;
    }

    /** No later branch has deferred triggers, so those of this one may run while the others prepare. */
    void allowLateChecks() {
    }

    /** Whether its PREPARE may run deferred triggers, for which later branches have to wait. */
    boolean keepsTurn() {
        return false;
    }

    /** Throws unless the cluster could settle a branch that this connection prepares. */
    void checkDatabase() {
    }

    /**
     * Whether a crash of the resource keeps a commit in one phase. Otherwise an only branch is prepared too. These
     * drivers may lead to MariaDB with a binary log, and an XAResource cannot tell.
     */
    boolean isOnePhaseDurable() {
        String type = driver.getClass().getName();
        return !type.startsWith("org.mariadb.") && !type.startsWith("com.mysql.");
    }

    /** The last work of a branch that will be prepared, before {@code end}. Returns false if it proves read-only. */
    boolean beforePrepare(BranchXid xid) throws XAException {
        return true;
    }

    /** Whether the leader can settle a prepared branch while this process goes on without it. */
    boolean canDetach() {
        return false;
    }

    /** The next {@code prepare} is to release the branch from its session. */
    void detachAtPrepare() {
    }

    /** After such a {@code prepare}. Returns false if only closing the connection releases the branch. */
    boolean reuseAfterDetach() {
        return true;
    }

    /** Whether the branch has yet to end although {@code prepare} has returned XA_RDONLY. */
    boolean staysOpen() {
        return false;
    }

    /** Whether the application may have committed work of the branch itself. Read after the rollback. */
    boolean mayHaveCommitted() {
        return false;
    }

    /** The cluster has settled the prepared branch. Returns whether that spares the session its own statement. */
    boolean acceptSettlement() {
        return false;
    }

    /** Whether the database shows that a branch which is no longer prepared has committed. */
    boolean wasCommitted(BranchXid xid) throws SQLException {
        return false;
    }

    /** Closes the connection, even while another thread uses it. Returns false if that is not possible. */
    boolean disconnect() {
        return false;
    }

    /** The transaction no longer needs the connection. */
    void release() {
    }

    @Override
    public void start(Xid xid, int flags) throws XAException {
        driver.start(xid, flags);
    }

    @Override
    public void end(Xid xid, int flags) throws XAException {
        driver.end(xid, flags);
    }

    @Override
    public int prepare(Xid xid) throws XAException {
        return driver.prepare(xid);
    }

    @Override
    public void commit(Xid xid, boolean onePhase) throws XAException {
        driver.commit(xid, onePhase);
    }

    @Override
    public void rollback(Xid xid) throws XAException {
        driver.rollback(xid);
    }

    @Override
    public void forget(Xid xid) throws XAException {
        driver.forget(xid);
    }

    @Override
    public Xid[] recover(int flags) throws XAException {
        return driver.recover(flags);
    }

    /** Branches are never joined: drivers claim to support that, and their servers refuse it. */
    @Override
    public boolean isSameRM(XAResource other) {
        return other instanceof NamedResource named && named.driver == driver;
    }

    @Override
    public int getTransactionTimeout() throws XAException {
        return driver.getTransactionTimeout();
    }

    @Override
    public boolean setTransactionTimeout(int seconds) throws XAException {
        return driver.setTransactionTimeout(seconds);
    }
}
