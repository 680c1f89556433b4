package dev.verdict.jta;

import dev.verdict.jta.internal.db.PostgresText;
import dev.verdict.jta.internal.xa.BranchXid;
import java.sql.SQLException;
import java.util.regex.Pattern;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;

/** H2 runs a branch as a local transaction: many statements end it, and closing the connection rolls it back. */
final class H2Resource extends DatabaseResource {
    private static final Pattern ENDS = Pattern.compile("(?i)(COMMIT|ROLLBACK(?!(\\s+WORK)?\\s+TO\\b)|BEGIN|PREPARE"
            + "|EXECUTE|(CREATE|DECLARE)(?![^;]*\\bTRANSACTIONAL\\s*(;|$))|ALTER|DROP|TRUNCATE|COMMENT|GRANT|REVOKE"
            + "|ANALYZE|REFRESH|RUNSCRIPT|SET(?!\\s+(@|SCHEMA|LOCK_TIMEOUT|QUERY_TIMEOUT|TIME\\s+ZONE)))\\b");

    /** The branch that this connection may hold prepared, or null. */
    private volatile BranchXid prepared;

    H2Resource(String name, DatabaseSession session, XAResource driver, XaRecovery recovery) {
        super(name, session, driver, recovery);
    }

    /** H2 quotes texts as PostgreSQL does. */
    @Override
    boolean wouldCommit(String sql) {
        return PostgresText.hasStatement(sql, ENDS);
    }

    @Override
    void expectCommitByStatement() throws SQLException {
        throw new SQLException(name + ": H2 would end the transaction at this statement: run it outside", "2D000");
    }

    @Override
    void checkLateIsolation() throws SQLException {
        throw new SQLException(name + ": H2 would commit: set the isolation level before the first statement", "25001");
    }

    @Override
    public int prepare(Xid xid) throws XAException {
        prepared = (BranchXid) xid;
        return super.prepare(xid);
    }

    @Override
    public void commit(Xid xid, boolean onePhase) throws XAException {
        super.commit(xid, onePhase);
        prepared = null;
    }

    @Override
    public void rollback(Xid xid) throws XAException {
        super.rollback(xid);
        prepared = null;
    }

    @Override
    boolean closesLater(AutoCloseable connection) {
        BranchXid xid = prepared;
        if (xid != null) {
            session.manager.cluster.retries.add("close the connection of " + xid, () -> {
                if (recovery.isListed(xid)) {
                    return false;
                }
                connection.close();
                return true;
            });
        }
        return xid != null;
    }
}
