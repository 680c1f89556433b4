package dev.verdict.jta;

import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.HexFormat;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;

/** Branches in MariaDB and MySQL: the driver's XAResource, and a row that proves later that the branch committed. */
final class MysqlResource extends DatabaseResource {
    private final String connectionId;
    private final String table;

    MysqlResource(String name, DatabaseSession session, XAResource driver) throws SQLException {
        super(name, session, driver, null);
        // Read now: the application may change the session's database.
        try (Statement statement = session.connection.createStatement();
                ResultSet row = statement.executeQuery("SELECT CONNECTION_ID(), DATABASE()")) {
            row.next();
            connectionId = row.getString(1);
            table = "`" + row.getString(2).replace("`", "``") + "`.verdict_branches";
        }
    }

    @Override
    String payload() {
        return connectionId;
    }

    @Override
    void beforePrepare(BranchXid xid) throws XAException {
        HexFormat hex = HexFormat.of();
        // A driver that has reconnected is outside of the branch, and must not write the row.
        String insert = "INSERT INTO " + table + " (gtrid, bqual, connection_id) SELECT X'"
                + hex.formatHex(xid.getGlobalTransactionId()) + "', X'" + hex.formatHex(xid.getBranchQualifier())
                + "', CONNECTION_ID() FROM DUAL WHERE CONNECTION_ID() = " + connectionId;
        try (Statement statement = session.connection.createStatement()) {
            if (statement.executeUpdate(insert) != 1) {
                session.disconnect();
                throw new SQLException("the connection was lost, and the branch with it", "08006");
            }
        } catch (SQLException error) {
            throw XaErrors.create(XAException.XA_RBROLLBACK, error.getMessage(), error);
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
