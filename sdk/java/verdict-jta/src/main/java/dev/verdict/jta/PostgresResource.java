package dev.verdict.jta;

import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;

/**
 * Branches in PostgreSQL, with plain SQL. The driver's XAResource is not used: the cluster would not find its names,
 * and it reports success when PostgreSQL has rolled back because of an error that the application ignored.
 */
final class PostgresResource extends DatabaseResource {
    /**
     * Only the role that prepares a transaction can end it, so this is the role that logged in. Deferred constraints
     * are checked before that, as the role that did the work. With the numbers the cluster can find out later whether
     * the branch was committed.
     */
    private static final String EVIDENCE = """
            SET CONSTRAINTS ALL IMMEDIATE; SET LOCAL SESSION AUTHORIZATION DEFAULT; SET LOCAL ROLE NONE;
            SELECT current_setting('verdict.branch', true), pg_current_xact_id_if_assigned()::text::int8,
                (SELECT system_identifier FROM pg_control_system()),
                ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int8""";
    private static final String MARK = "SELECT current_setting('verdict.branch', true)";

    /** Null until it is read. Empty if the branch has written nothing. */
    private String evidence;
    private boolean mayBePrepared;

    PostgresResource(String name, DatabaseSession session, XAResource driver) {
        super(name, session, driver, null);
    }

    static String formatEvidence(String transaction, String system, String timeline) {
        return transaction + "@" + system + "/" + timeline;
    }

    private static String gid(Xid xid) {
        return ((BranchXid) xid).postgresGid();
    }

    @Override
    public void start(Xid xid, int flags) throws XAException {
        evidence = null;
        mayBePrepared = false;
        try {
            // This setting is gone if the application ends the transaction itself.
            session.execute("SET LOCAL verdict.branch = '" + gid(xid) + "'");
        } catch (SQLException error) {
            throw XaErrors.create(XAException.XAER_RMFAIL, error.getMessage(), error);
        }
    }

    @Override
    void startEmpty(BranchXid xid) throws SQLException, XAException {
        session.connection.setAutoCommit(false);
        start(xid, TMNOFLAGS);
        session.execute("SELECT pg_current_xact_id()");
    }

    private void readEvidence(Xid xid) throws XAException {
        if (evidence == null) {
            List<String> row = queryInBranch(EVIDENCE, xid);
            evidence = row.get(1) == null ? "" : formatEvidence(row.get(1), row.get(2), row.get(3));
        }
    }

    /**
     * Returns the row of a query whose first column is the mark. Fails if an earlier statement has failed. As a
     * prepared statement it is planned once for each connection.
     */
    private List<String> queryInBranch(String sql, Xid xid) throws XAException {
        try (PreparedStatement statement = session.connection.prepareStatement(sql)) {
            boolean hasRows = statement.execute();
            while (!hasRows && statement.getUpdateCount() != -1) {
                hasRows = statement.getMoreResults();
            }
            ResultSet row = statement.getResultSet();
            if (!row.next() || !gid(xid).equals(row.getString(1))) {
                throw new SQLException("the application ended the transaction itself: its work may be committed",
                        "25000");
            }
            List<String> values = new ArrayList<>();
            for (int column = 1; column <= row.getMetaData().getColumnCount(); column++) {
                values.add(row.getString(column));
            }
            return values;
        } catch (SQLException error) {
            throw XaErrors.create(XAException.XA_RBROLLBACK, error.getMessage(), error);
        }
    }

    @Override
    void beforePrepare(BranchXid xid) throws XAException {
        readEvidence(xid);
    }

    @Override
    boolean finishIfReadOnly(BranchXid xid) throws XAException {
        readEvidence(xid);
        if (evidence.isEmpty()) {
            commit(xid, true);
        }
        return evidence.isEmpty();
    }

    @Override
    public void end(Xid xid, int flags) throws XAException {
        // Without evidence the branch commits in one phase, and COMMIT would hide an earlier error.
        if (flags == TMSUCCESS && evidence == null) {
            queryInBranch(MARK, xid);
        }
    }

    @Override
    String payload() {
        return evidence;
    }

    @Override
    public int prepare(Xid xid) throws XAException {
        mayBePrepared = true;
        finishWork("PREPARE TRANSACTION '" + gid(xid) + "'");
        return XA_OK;
    }

    @Override
    public void commit(Xid xid, boolean onePhase) throws XAException {
        if (onePhase) {
            finishWork("COMMIT");
        } else {
            settle("COMMIT", xid);
        }
    }

    @Override
    public void rollback(Xid xid) throws XAException {
        if (mayBePrepared) {
            settle("ROLLBACK", xid);
            return;
        }
        try {
            session.connection.rollback();
        } catch (SQLException error) {
            throw XaErrors.create(XAException.XAER_RMFAIL, error.getMessage(), error);
        }
    }

    private void finishWork(String sql) throws XAException {
        try {
            session.execute(sql);
        } catch (SQLException error) {
            int code = isRefusal(error) ? XAException.XA_RBROLLBACK : XAException.XAER_RMFAIL;
            throw XaErrors.create(code, error.getMessage(), error);
        }
    }

    /** Only an error that the server has sent in a working session shows that the statement had no effect. */
    private boolean isRefusal(SQLException error) {
        if (error.getSQLState() == null || error.getSQLState().startsWith("08")) {
            return false;
        }
        try {
            session.execute("ROLLBACK");
            return true;
        } catch (SQLException lost) {
            error.addSuppressed(lost);
            return false;
        }
    }

    private void settle(String verb, Xid xid) throws XAException {
        try {
            // The statement cannot run inside a transaction.
            session.connection.setAutoCommit(true);
            session.execute(verb + " PREPARED '" + gid(xid) + "'");
        } catch (SQLException error) {
            int code = "42704".equals(error.getSQLState()) ? XAException.XAER_NOTA : XAException.XAER_RMFAIL;
            throw XaErrors.create(code, error.getMessage(), error);
        }
    }
}
