package dev.verdict.jta.internal.tenants;

import dev.verdict.jta.internal.SessionSettings;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Map;
import java.util.Set;

/** A connection beneath the pool, whose settings are kept for each of its handles. */
public interface WatchedSession {
    String resourceName();

    Connection getConnection();

    SessionSettings settings();

    boolean hasStartedBranch();

    void startBranch() throws SQLException;

    /** See {@link Routines#findChanges}. */
    Map<String, Boolean> findChanges(String call) throws SQLException;

    /** See {@link Routines#findAll}. */
    Set<String> findHiddenChanges() throws SQLException;
}
