package dev.verdict.jta;

import dev.verdict.VerdictException;
import dev.verdict.v1.CheckDatabaseRequest;
import dev.verdict.v1.CheckDatabaseResponse;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Function;

/** Remembers which databases the cluster has accepted for its resources. It could not settle a branch in another. */
final class DatabaseLocations {
    static final String POSTGRES_SERVER = "(SELECT concat('PostgreSQL ', system_identifier, ', port ', "
            + "current_setting('port'), ', started ', to_char(pg_postmaster_start_time() AT TIME ZONE 'UTC', "
            + "'YYYY-MM-DD HH24.MI.SS')) FROM pg_control_system())";
    static final String MYSQL_SERVER = "CONCAT(@@hostname, ', port ', @@port, ', id ', RIGHT(UUID(), 12))";
    private static final Logger LOG = System.getLogger(DatabaseLocations.class.getName());

    private final Duration askAgain;
    private final Set<CheckDatabaseRequest> accepted = ConcurrentHashMap.newKeySet();
    /** When the cluster last could not tell. */
    private final Map<CheckDatabaseRequest, Long> unchecked = new ConcurrentHashMap<>();

    DatabaseLocations(Duration askAgain) {
        this.askAgain = askAgain;
    }

    static CheckDatabaseRequest locatePostgres(String resource, Connection connection) throws SQLException {
        return locate(resource, connection, "SELECT current_database(), " + POSTGRES_SERVER + ", session_user");
    }

    static CheckDatabaseRequest locateMysql(String resource, Connection connection) throws SQLException {
        return locate(resource, connection, "SELECT COALESCE(DATABASE(), ''), " + MYSQL_SERVER + ", ''");
    }

    private static CheckDatabaseRequest locate(String resource, Connection connection, String query)
            throws SQLException {
        try (Statement statement = connection.createStatement(); ResultSet row = statement.executeQuery(query)) {
            row.next();
            return CheckDatabaseRequest.newBuilder().setResource(resource).setDatabase(row.getString(1))
                    .setServer(row.getString(2)).setLogin(row.getString(3)).build();
        }
    }

    /**
     * @throws IllegalStateException if it is not the database of the resource
     * @throws VerdictException if the cluster had to be asked, and did not answer
     */
    void check(CheckDatabaseRequest location, Function<CheckDatabaseRequest, CheckDatabaseResponse> ask) {
        Long askedAt = unchecked.get(location);
        if (accepted.contains(location) || askedAt != null && System.nanoTime() - askedAt < askAgain.toNanos()) {
            return;
        }
        CheckDatabaseResponse answer = ask.apply(location);
        if (!answer.getMismatch().isEmpty()) {
            throw new IllegalStateException(answer.getMismatch());
        }
        if (answer.getUnchecked().isEmpty()) {
            accepted.add(location);
            unchecked.remove(location);
        } else if (unchecked.put(location, System.nanoTime()) == null) {
            LOG.log(Level.WARNING, "could not check that the connections of " + location.getResource()
                    + " lead to its database: " + answer.getUnchecked());
        }
    }
}
