package dev.verdict.jta.internal.tenants;

import dev.verdict.jta.internal.SessionSettings;
import dev.verdict.jta.internal.SettingNames;
import java.sql.SQLException;
import java.util.Collection;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;

/**
 * Lets each user of a transaction's connection keep its own schema and tenant. Without JTA, a connection that the
 * application takes itself is another than the transaction's. Nothing is sent until a second user meets a setting.
 */
public final class SettingsSwitch {
    /** The user for all handles of Spring's JDBC classes and of Hibernate. */
    static final Object TRANSACTION = new Object();

    private final WatchedSession session;
    private final Set<String> changed = new LinkedHashSet<>();
    /** By user: the values that it had when it last gave the connection up. */
    private final Map<Object, Map<String, Object>> saved = new HashMap<>();
    /** The users that have run a statement, each with whether its last one is still the connection's last. */
    private final Map<Object, Boolean> hasLastResult = new HashMap<>();
    private Object active;
    private boolean mayHaveNewVariables;
    private boolean watchesHiddenChanges;

    public SettingsSwitch(WatchedSession session) {
        this.session = session;
    }

    synchronized void select(Object user) throws SQLException {
        if (user == active) {
            return;
        }
        hasLastResult.replaceAll((each, was) -> false);
        noticeNewVariables();
        Map<String, Object> wanted = saved.computeIfAbsent(user, first -> new HashMap<>());
        if (saved.size() > 1 && session.hasStartedBranch() && session.settings() instanceof SessionSettings.Mysql) {
            changed.add(SessionSettings.Mysql.LAST_ID);
        }
        if (saved.size() > 1 && !watchesHiddenChanges) {
            changed.addAll(session.findHiddenChanges());
            watchesHiddenChanges = true;
        }
        Map<String, Object> found = new HashMap<>();
        for (String name : changed) {
            found.put(name, read(name));
        }
        saved.replace(active, found);
        // If a write fails, the connection has no user's settings.
        active = null;
        for (String name : changed) {
            if (!Objects.deepEquals(found.get(name), wanted.get(name))) {
                session.settings().write(name, wanted.get(name));
            }
        }
        active = user;
    }

    /** Call it before the selected user runs a statement. */
    synchronized void expectStatement(SettingNames statement) throws SQLException {
        if (Boolean.FALSE.equals(hasLastResult.get(active)) && session.settings() instanceof SessionSettings.Mysql
                && statement.readsLastResult()) {
            throw new SQLException(session.resourceName() + ": another handle has used the transaction's connection "
                    + "since this one's last statement: read FOUND_ROWS, ROW_COUNT or warnings before that", "25000");
        }
        hasLastResult.put(active, true);
    }

    /** Call it before the selected user changes these settings. */
    synchronized void expectChange(Collection<String> names) throws SQLException {
        for (String name : names) {
            if (saved.size() > 1) {
                noticeNewVariables();
            }
            if (name.equals(SettingNames.ANY_VARIABLE)) {
                expectChange(saved.size() > 1 ? listVariables() : List.of());
            } else if (!changed.contains(name) && session.settings().watch(name)) {
                Object value = saved.size() > 1 ? read(name) : null;
                saved.values().forEach(values -> values.put(name, value));
                changed.add(name);
            }
        }
        mayHaveNewVariables |= names.contains(SettingNames.ANY_VARIABLE);
    }

    /** The other users have no value for them. */
    private void noticeNewVariables() throws SQLException {
        if (mayHaveNewVariables) {
            changed.addAll(listVariables());
            mayHaveNewVariables = false;
        }
    }

    private List<String> listVariables() throws SQLException {
        session.startBranch();
        return ((SessionSettings.Mysql) session.settings()).listVariables();
    }

    /** PostgreSQL has restored the settings of the user that set the savepoint. */
    synchronized void noticeRollbackToSavepoint(Object user) {
        if (session.settings() instanceof SessionSettings.Postgres) {
            active = user;
        }
    }

    /** Deferred triggers need the transaction's settings. */
    synchronized void remove(Object user) throws SQLException {
        hasLastResult.remove(user);
        if (saved.remove(user) != null && active == user && saved.containsKey(TRANSACTION)) {
            select(TRANSACTION);
        }
    }

    private Object read(String name) throws SQLException {
        session.startBranch();
        return session.settings().read(name);
    }
}
