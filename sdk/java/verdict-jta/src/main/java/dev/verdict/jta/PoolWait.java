package dev.verdict.jta;

import dev.verdict.jta.internal.Proxies;
import io.agroal.api.configuration.AgroalConnectionPoolConfiguration;
import io.agroal.api.configuration.AgroalDataSourceConfiguration;
import java.sql.SQLException;
import java.sql.SQLTransactionRollbackException;
import java.time.Duration;

/**
 * Limits the wait for a pool's connection. In a called service, all connections may wait for a lock of the transaction
 * that needs one. No database sees that deadlock, so the wait is short there, and ends as a conflict.
 */
record PoolWait(String resource, VerdictTransactionManager manager) {
    private static final Duration IN_CALLED_SERVICE = Duration.ofSeconds(3);

    /** Agroal has no timeout for one acquisition, but reads its setting in the thread that is about to wait. */
    AgroalDataSourceConfiguration limit(AgroalDataSourceConfiguration settings) {
        AgroalConnectionPoolConfiguration pool = Proxies.wrap(settings.connectionPoolConfiguration(),
                (method, arguments, call) -> method.getName().equals("acquisitionTimeout")
                        ? shorten((Duration) call.proceed()) : call.proceed(),
                AgroalConnectionPoolConfiguration.class);
        return Proxies.wrap(settings,
                (method, arguments, call) -> method.getName().equals("connectionPoolConfiguration")
                        ? pool : call.proceed(),
                AgroalDataSourceConfiguration.class);
    }

    /** Zero means no limit. */
    private Duration shorten(Duration configured) {
        boolean isLonger = configured.isZero() || configured.compareTo(IN_CALLED_SERVICE) > 0;
        return isLonger && IncomingCall.isJoined(manager) ? IN_CALLED_SERVICE : configured;
    }

    /** Returns the error for a wait that has reached its limit. */
    SQLException timeOut(long inUse, SQLException cause) {
        if (!IncomingCall.isJoined(manager)) {
            return new SQLException(resource + ": no connection became free within the acquisition timeout, with "
                    + inUse + " in use: raise the pool's max-size. Suspended transactions keep theirs", cause);
        }
        SQLException conflict = new SQLTransactionRollbackException(resource + ": no connection became free in time "
                + "for a called service, with " + inUse + " in use", "40001", cause);
        manager.requireCurrent().doom(conflict.getMessage(), conflict);
        return conflict;
    }
}
