package dev.verdict.jta.internal.tenants;

import dev.verdict.jta.internal.SessionSettings;
import dev.verdict.jta.internal.SettingNames;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import javax.sql.XAConnection;
import javax.sql.XADataSource;

/** Finds the settings that the routines and triggers of a database may change, from their text in the catalog. */
public final class Routines {
    /** A migration may replace a routine. */
    private static final long MAX_AGE_NANOS = TimeUnit.SECONDS.toNanos(30);
    /** These only save a query. */
    private static final Set<String> BUILT_IN = Set.of("and", "as", "avg", "cast", "coalesce", "concat", "count",
            "current_setting", "database", "exists", "format", "from", "if", "in", "last_insert_id", "lower", "max",
            "min", "nextval", "not", "now", "on", "or", "select", "set_config", "sum", "upper", "values", "where");
    private static final String POSTGRES_TEXTS = """
            SELECT DISTINCT CASE prosrc WHEN '' THEN pg_get_functiondef(p.oid) ELSE prosrc END
            FROM pg_catalog.pg_proc p WHERE lower(proname) = ? AND pronamespace <> 'pg_catalog'::regnamespace""";
    private static final String MYSQL_TEXTS = "SELECT routine_definition FROM information_schema.routines "
            + "WHERE lower(routine_name) = ? AND routine_schema <> 'sys'";
    /** Without those of extensions. */
    private static final String POSTGRES_ALL = """
            SELECT DISTINCT body FROM pg_catalog.pg_proc p,
                concat(CASE prosrc WHEN '' THEN pg_get_functiondef(p.oid) ELSE prosrc END) body
            WHERE pronamespace::regnamespace::text NOT IN ('pg_catalog', 'information_schema') AND body ~* ?
                AND NOT EXISTS (SELECT FROM pg_catalog.pg_depend WHERE objid = p.oid AND deptype = 'e')""";
    private static final String MYSQL_ALL = """
            SELECT body FROM (SELECT routine_schema owner, routine_definition body FROM information_schema.routines
                UNION ALL SELECT trigger_schema, action_statement FROM information_schema.triggers) texts
            WHERE owner NOT IN ('sys', 'mysql') AND body LIKE ?""";
    /** PostgreSQL does not list the application's parameters, so these are the ones that the schema reads. */
    private static final String POSTGRES_NAMES = """
            SELECT DISTINCT found[1] FROM (
                SELECT concat(qual, with_check) FROM pg_catalog.pg_policies
                UNION SELECT pg_get_expr(adbin, adrelid) FROM pg_catalog.pg_attrdef
                UNION SELECT definition FROM pg_catalog.pg_views WHERE schemaname !~ '^(pg_|information_schema)'
                UNION SELECT CASE prosrc WHEN '' THEN pg_get_functiondef(oid) ELSE prosrc END FROM pg_catalog.pg_proc
            ) texts (body), regexp_matches(body, ?, 'gi') found""";

    private record Routine(List<String> calls, Map<String, Boolean> changes) {
    }

    /** What the pool has read since a time. */
    private static final class Known {
        final long since = System.nanoTime();
        /** All routines of one name count as one. */
        final Map<String, Routine> byName = new ConcurrentHashMap<>();
        volatile List<String> namesInSchema;
        volatile Set<String> allChanges;
    }

    private final XADataSource source;
    private volatile Known known = new Known();

    public Routines(XADataSource source) {
        this.source = source;
    }

    private static boolean isPostgres(WatchedSession session) {
        return session.settings() instanceof SessionSettings.Postgres;
    }

    private Known recall() {
        if (System.nanoTime() - known.since > MAX_AGE_NANOS) {
            known = new Known();
        }
        return known;
    }

    /** For a {@linkplain SettingNames#isCall call}. The value says whether the change is only for the transaction. */
    public Map<String, Boolean> findChanges(WatchedSession session, String sql) throws SQLException {
        if (session.settings() instanceof SessionSettings.Standard) {
            return Map.of();
        }
        RoutineText whole = new RoutineText(sql);
        boolean isBlock = isPostgres(session) && whole.isBlock();
        RoutineText text = isBlock ? whole : whole.withoutLiterals();
        Map<String, Boolean> changes = !isPostgres(session) ? text.findVariables()
                : isBlock || !HandleSetup.isSetting(sql) && text.findCalls().contains("set_config")
                        ? readChanges(session, whole) : new LinkedHashMap<>();
        Map<String, Routine> byName = recall().byName;
        Set<String> visited = new HashSet<>();
        for (Queue<String> calls = new ArrayDeque<>(text.findCalls()); !calls.isEmpty();) {
            String name = calls.remove();
            if (!BUILT_IN.contains(name) && visited.add(name)) {
                if (!byName.containsKey(name)) {
                    byName.put(name, load(session, name));
                }
                calls.addAll(byName.get(name).calls);
                merge(changes, byName.get(name).changes);
            }
        }
        return changes;
    }

    /** The settings that any trigger or routine may change. A statement can run one without naming it. */
    public Set<String> findAll(WatchedSession session) throws SQLException {
        Known current = recall();
        if (current.allChanges == null && !(session.settings() instanceof SessionSettings.Standard)) {
            Set<String> names = new HashSet<>();
            for (String body : isPostgres(session) ? readCatalog(session, POSTGRES_ALL, "set_config|\\m(re)?set\\M")
                    : readCatalog(session, MYSQL_ALL, "%@%")) {
                RoutineText text = new RoutineText(body);
                names.addAll(readChanges(session, isPostgres(session) ? text : text.keepAssignments()).keySet());
            }
            names.removeIf(name -> name.endsWith(RoutineText.COMPUTED) || isPostgres(session) && name.startsWith("@"));
            current.allChanges = names;
        }
        return Objects.requireNonNullElse(current.allChanges, Set.of());
    }

    private static void merge(Map<String, Boolean> changes, Map<String, Boolean> more) {
        more.forEach((name, isLocal) -> changes.merge(name, isLocal, Boolean::logicalAnd));
    }

    private Routine load(WatchedSession session, String name) throws SQLException {
        Routine routine = new Routine(new ArrayList<>(), new LinkedHashMap<>());
        for (String body : readCatalog(session, isPostgres(session) ? POSTGRES_TEXTS : MYSQL_TEXTS, name)) {
            // MariaDB and MySQL hide it from a user who may only run the routine.
            if (body == null) {
                routine.changes.put(SettingNames.ANY_VARIABLE, false);
            } else {
                RoutineText text = new RoutineText(body);
                routine.calls.addAll(text.findCalls());
                merge(routine.changes, readChanges(session, text));
            }
        }
        return routine;
    }

    private Map<String, Boolean> readChanges(WatchedSession session, RoutineText text) throws SQLException {
        Map<String, Boolean> changes = isPostgres(session) ? text.findParameters() : text.findVariables();
        Boolean isLocal = changes.get(RoutineText.COMPUTED);
        if (isLocal != null) {
            Known current = recall();
            if (current.namesInSchema == null) {
                current.namesInSchema = readCatalog(session, POSTGRES_NAMES, "current_setting\\s*\\(\\s*'+([^']+)");
            }
            text.findPrefixes().forEach(prefix -> changes.put(prefix + RoutineText.COMPUTED, isLocal));
            SettingNames.find("role search_path " + String.join(" ", current.namesInSchema))
                    .forEach(name -> changes.putIfAbsent(name, isLocal));
        }
        return changes;
    }

    private List<String> readCatalog(WatchedSession session, String sql, String value) throws SQLException {
        if (!isPostgres(session)) {
            // In the branch, the query would reset ROW_COUNT(). In MySQL it would also take the snapshot, as before
            // a GET_LOCK has waited.
            XAConnection own = source.getXAConnection();
            try (Connection apart = own.getConnection()) {
                return query(apart, sql, value);
            } finally {
                own.close();
            }
        }
        Connection connection = session.getConnection();
        // A refused query would end PostgreSQL's transaction.
        if (query(connection, "SELECT 1 WHERE has_table_privilege(?, 'SELECT')", "pg_proc").isEmpty()) {
            throw new SQLFeatureNotSupportedException(session.resourceName()
                    + ": cannot tell whether a function sets a tenant: grant SELECT on pg_catalog.pg_proc");
        }
        return query(connection, sql, value);
    }

    private static List<String> query(Connection connection, String sql, String value) throws SQLException {
        List<String> values = new ArrayList<>();
        try (PreparedStatement statement = connection.prepareStatement(sql)) {
            statement.setString(1, value);
            for (ResultSet rows = statement.executeQuery(); rows.next();) {
                values.add(rows.getString(1));
            }
        }
        return values;
    }
}
