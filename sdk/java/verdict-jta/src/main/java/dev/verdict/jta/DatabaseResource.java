package dev.verdict.jta;

import java.sql.SQLException;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;

/** The XAResource of a pooled connection. Only the pool enlists it, and nothing delists it before the commit. */
class DatabaseResource extends NamedResource {
    final DatabaseSession session;

    DatabaseResource(String name, DatabaseSession session, XAResource driver, XaRecovery recovery) {
        super(name, driver, recovery);
        this.session = session;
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
