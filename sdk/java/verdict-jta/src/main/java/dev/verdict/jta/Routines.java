package dev.verdict.jta;

import dev.verdict.jta.internal.SessionSettings;
import dev.verdict.jta.internal.SettingNames;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.TimeUnit;

/** Finds the settings that the functions and procedures of a statement may change, from their text in the catalog. */
final class Routines {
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

    private final DatabaseSession session;
    /** All routines of one name count as one. */
    private final Map<String, Routine> known = new HashMap<>();
    private long knownSince = System.nanoTime();
    private List<String> namesInSchema;
    private Boolean mayReadCatalog;

    Routines(DatabaseSession session) {
        this.session = session;
    }

    private boolean isPostgres() {
        return session.settings instanceof SessionSettings.Postgres;
    }

    /** For a {@linkplain SettingNames#isCall call}. The value says whether the change is only for the transaction. */
    synchronized Map<String, Boolean> findChanges(String sql) throws SQLException {
        if (session.settings instanceof SessionSettings.Standard) {
            return Map.of();
        }
        if (System.nanoTime() - knownSince > MAX_AGE_NANOS) {
            known.clear();
            namesInSchema = null;
            knownSince = System.nanoTime();
        }
        RoutineText whole = new RoutineText(sql);
        boolean isBlock = isPostgres() && whole.isBlock();
        RoutineText text = isBlock ? whole : whole.withoutLiterals();
        Map<String, Boolean> changes = !isPostgres() ? text.findVariables()
                : isBlock || !HandleSetup.isSetting(sql) && text.findCalls().contains("set_config") ? readChanges(whole)
                : new LinkedHashMap<>();
        Set<String> visited = new HashSet<>();
        for (Queue<String> calls = new ArrayDeque<>(text.findCalls()); !calls.isEmpty();) {
            String name = calls.remove();
            if (!BUILT_IN.contains(name) && visited.add(name)) {
                if (!known.containsKey(name)) {
                    known.put(name, load(name));
                }
                calls.addAll(known.get(name).calls);
                merge(changes, known.get(name).changes);
            }
        }
        return changes;
    }

    private static void merge(Map<String, Boolean> changes, Map<String, Boolean> more) {
        more.forEach((name, isLocal) -> changes.merge(name, isLocal, Boolean::logicalAnd));
    }

    private Routine load(String name) throws SQLException {
        Routine routine = new Routine(new ArrayList<>(), new LinkedHashMap<>());
        for (String body : readCatalog(isPostgres() ? POSTGRES_TEXTS : MYSQL_TEXTS, name)) {
            // MariaDB and MySQL hide it from a user who may only run the routine.
            if (body == null) {
                routine.changes.put(SettingNames.ANY_VARIABLE, false);
            } else {
                RoutineText text = new RoutineText(body);
                routine.calls.addAll(text.findCalls());
                merge(routine.changes, readChanges(text));
            }
        }
        return routine;
    }

    private Map<String, Boolean> readChanges(RoutineText text) throws SQLException {
        Map<String, Boolean> changes = isPostgres() ? text.findParameters() : text.findVariables();
        Boolean isLocal = changes.get(RoutineText.COMPUTED);
        if (isLocal != null) {
            if (namesInSchema == null) {
                namesInSchema = readCatalog(POSTGRES_NAMES, "current_setting\\s*\\(\\s*'+([^']+)");
            }
            text.findPrefixes().forEach(prefix -> changes.put(prefix + RoutineText.COMPUTED, isLocal));
            SettingNames.find("role search_path " + String.join(" ", namesInSchema))
                    .forEach(name -> changes.putIfAbsent(name, isLocal));
        }
        return changes;
    }

    /** A refused query would end PostgreSQL's transaction. */
    private List<String> readCatalog(String sql, String value) throws SQLException {
        if (mayReadCatalog == null) {
            mayReadCatalog = !isPostgres()
                    || !query("SELECT 1 WHERE has_table_privilege(?, 'SELECT')", "pg_catalog.pg_proc").isEmpty();
            if (!mayReadCatalog) {
                System.getLogger(Routines.class.getName()).log(System.Logger.Level.WARNING, session.resource.name
                        + ": cannot notice a tenant that a function sets: grant SELECT on pg_catalog.pg_proc");
            }
        }
        return mayReadCatalog ? query(sql, value) : List.of();
    }

    private List<String> query(String sql, String value) throws SQLException {
        List<String> values = new ArrayList<>();
        try (PreparedStatement statement = session.getConnection().prepareStatement(sql)) {
            statement.setString(1, value);
            for (ResultSet rows = statement.executeQuery(); rows.next();) {
                values.add(rows.getString(1));
            }
        }
        return values;
    }
}
