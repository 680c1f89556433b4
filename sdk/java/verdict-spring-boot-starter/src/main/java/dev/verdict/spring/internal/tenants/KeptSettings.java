package dev.verdict.spring.internal.tenants;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.jta.internal.SessionSettings;
import dev.verdict.jta.internal.SettingNames;
import jakarta.transaction.Status;
import jakarta.transaction.SystemException;
import jakarta.transaction.Transaction;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;

/**
 * The schema and the tenant that the application itself has set on a session's connection. In plain Spring Boot the
 * session would keep that connection. Here they are set again on each further one.
 */
final class KeptSettings {
    /** The transaction is null unless its end can undo the change. */
    private record Key(String name, boolean isLocal, Transaction transaction) {
        Key asLocal() {
            return new Key(name, true, transaction);
        }

        boolean hasStatus(int status) {
            try {
                return transaction != null && transaction.getStatus() == status;
            } catch (SystemException error) {
                throw new IllegalStateException(error);
            }
        }
    }

    private final VerdictTransactionManager manager;
    /** In the order of the changes. */
    private final Map<Key, Object> values = new LinkedHashMap<>();
    /** What the local changes of a called service's method have replaced. */
    private final Map<String, Object> replaced = new HashMap<>();
    private final Map<String, Object> undone = new HashMap<>();
    /** The user variables of the last call. A query right after it would change the result of FOUND_ROWS. */
    private final Set<String> unread = new HashSet<>();
    /** Why a routine's variables are missing, or null. Only the connection of that transaction has them. */
    private SQLException unlisted;
    private Transaction unlistedIn;
    private Object restoredFor;
    /** Whether settings were read or made after the session's last statement. */
    private boolean hasLostLastResult;

    KeptSettings(VerdictTransactionManager manager) {
        this.manager = manager;
    }

    void clear() {
        values.clear();
        unlisted = null;
    }

    void addAll(KeptSettings other) {
        values.putAll(other.values);
        unlisted = other.unlisted;
        unlistedIn = other.unlistedIn;
    }

    /** {@code selection} changes whenever the data source has set the connection up. */
    void restore(Connection connection, Object selection, boolean hasSetup) throws SQLException {
        if (restoredFor == selection) {
            return;
        }
        if (unlisted != null && (unlistedIn == null || unlistedIn != manager.getTransaction())) {
            throw new SQLException(unlisted.getMessage(), "25000", unlisted);
        }
        unread.clear();
        values.keySet().removeIf(key -> key.hasStatus(Status.STATUS_ROLLEDBACK)
                || key.isLocal && (key.hasStatus(Status.STATUS_COMMITTED) || key.hasStatus(Status.STATUS_UNKNOWN)));
        for (Key key : values.keySet()) {
            SessionSettings.of(connection, key.isLocal).write(key.name, values.get(key));
        }
        hasLostLastResult |= hasSetup || !values.isEmpty();
        restoredFor = selection;
    }

    /** Runs a call that changes the named settings. */
    Object record(Connection connection, Set<String> names, SettingNames statement, ConnectionSource.Call call)
            throws Throwable {
        SessionSettings settings = SessionSettings.of(connection, false);
        boolean isPostgres = settings instanceof SessionSettings.Postgres;
        Transaction transaction = isPostgres ? manager.getTransaction() : null;
        List<Key> known = new ArrayList<>();
        for (String name : names) {
            boolean isLocal = isPostgres && statement.isLocal(name);
            if (!isPostgres && statement.isIndirect(name)) {
                unread.add(name);
            } else if ((!isLocal || transaction != null) && settings.watch(name)) {
                known.add(new Key(name, isLocal, transaction));
                if (isLocal && IncomingCall.isJoined(manager) && !replaced.containsKey(name)) {
                    replaced.put(name, settings.read(name));
                }
            }
        }
        Object result = call.run();
        hasLostLastResult |= !known.isEmpty();
        for (Key key : known) {
            Object value = settings.read(key.name);
            if (isPostgres && value == null) {
                // The word was no setting.
                replaced.remove(key.name);
            } else if (key.isLocal) {
                put(key, value);
            } else if (!statement.isIndirect(key.name) || !value.equals(values.get(key.asLocal()))) {
                // A routine that has left a local value alone does not make it last.
                replaced.remove(key.name);
                put(key, value);
            }
        }
        return result;
    }

    void expectStatement(Connection connection, SettingNames statement) throws SQLException {
        if (hasLostLastResult && statement.readsLastResult()
                && SessionSettings.of(connection, false) instanceof SessionSettings.Mysql) {
            throw new SQLException("FOUND_ROWS, ROW_COUNT and warnings are lost, because the starter has kept the "
                    + "connection's settings: read them in a transaction, right after their statement", "25000");
        }
        if (!unread.isEmpty() && !statement.readsLastResult()) {
            readUnread(connection);
        }
        hasLostLastResult = false;
    }

    private void readUnread(Connection connection) throws SQLException {
        hasLostLastResult |= !unread.isEmpty();
        SessionSettings.Mysql settings = new SessionSettings.Mysql(connection, null);
        try {
            unread.addAll(unread.remove(SettingNames.ANY_VARIABLE) ? settings.listVariables() : List.of());
        } catch (SQLFeatureNotSupportedException denied) {
            unlisted = denied;
            unlistedIn = manager.getTransaction();
        }
        for (String name : unread) {
            put(new Key(name, false, null), settings.read(name));
        }
        unread.clear();
    }

    /** Of the earlier values, a rollback can only bring the last lasting one back. */
    private void put(Key key, Object value) {
        values.remove(key);
        List<Key> earlier = values.keySet().stream().filter(each -> each.name.equals(key.name) && !each.isLocal)
                .toList();
        earlier.stream().limit(Math.max(0, earlier.size() - 2)).forEach(values::remove);
        values.put(key, value);
    }

    /** Reads values again: any statement can assign to a user variable, and a rollback can undo any change. */
    void refresh(Connection connection, boolean isAfterRollback) throws SQLException {
        Map<String, Key> latest = new HashMap<>();
        values.keySet().forEach(key -> latest.put(key.name, key));
        for (Key key : latest.values()) {
            if (isAfterRollback || key.name.startsWith("@")) {
                hasLostLastResult = true;
                values.put(key, SessionSettings.of(connection, false).read(key.name));
            }
        }
        readUnread(connection);
    }

    /** For a method of a called service, whose transaction goes on. */
    void undoLocal(Connection connection) throws SQLException {
        values.keySet().stream().filter(Key::isLocal).forEach(key -> undone.put(key.name, values.get(key)));
        values.keySet().removeIf(Key::isLocal);
        for (String name : List.copyOf(replaced.keySet())) {
            SessionSettings.of(connection, true).write(name, replaced.remove(name));
        }
    }

    /** For the deferred triggers, which run when the request prepares. */
    void redoLocal(Connection connection) throws SQLException {
        for (String name : List.copyOf(undone.keySet())) {
            SessionSettings.of(connection, true).write(name, undone.remove(name));
        }
    }

    boolean mustUndo() {
        return !replaced.isEmpty();
    }
}
