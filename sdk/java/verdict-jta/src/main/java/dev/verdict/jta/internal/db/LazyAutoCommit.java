package dev.verdict.jta.internal.db;

import dev.verdict.jta.internal.Proxies;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Set;

/**
 * The pool turns auto-commit on after each transaction, and off before the next. In MariaDB and MySQL these are two
 * round trips. So it stays off until the connection is used outside of a transaction.
 */
public final class LazyAutoCommit {
    /** What the pool calls between two transactions. */
    private static final Set<String> UNAFFECTED = Set.of("clearWarnings", "getWarnings", "isClosed", "isValid",
            "getNetworkTimeout", "setNetworkTimeout", "abort", "hashCode", "toString");

    private final Connection connection;
    private volatile boolean mayDelay;
    private volatile boolean isDelayed;

    public LazyAutoCommit(Connection connection) {
        this.connection = connection;
    }

    /** A branch has just committed, so no transaction is open. */
    public void allowDelay() {
        mayDelay = true;
    }

    public Object intercept(String name, Object[] arguments, Proxies.Call call) throws Throwable {
        if (name.equals("getAutoCommit")) {
            return isDelayed ? Boolean.TRUE : call.proceed();
        }
        if (name.equals("setAutoCommit")) {
            isDelayed = mayDelay && (boolean) arguments[0];
            mayDelay = false;
            return isDelayed ? null : call.proceed();
        }
        if (!UNAFFECTED.contains(name)) {
            catchUp();
        }
        return call.proceed();
    }

    private void catchUp() throws SQLException {
        mayDelay = false;
        if (isDelayed) {
            connection.setAutoCommit(true);
            isDelayed = false;
        }
    }
}
