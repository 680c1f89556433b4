package dev.verdict.jta.internal;

import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.regex.Pattern;

/** Finds the settings of a session with which a connection's calls may choose a tenant. It can name too many. */
public final class SettingNames {
    /** Stands for the user variables of a routine whose text is hidden. */
    public static final String ANY_VARIABLE = "@*";
    /** With a call after it, the client info that lists what its routines change, as in "role=true a.b=false". */
    public static final String CHANGES_OF = "dev.verdict.changes:";
    /** The schema, or in MariaDB and MySQL the database. */
    static final String SCHEMA = "search_path";

    private static final String START = "(?is)\\s*+(?:(?>/\\*.*?\\*/|--[^\\n]*+)\\s*+)*+";
    private static final Pattern CHANGE =
            Pattern.compile(START + "(?:USE|SET|RESET|ALTER\\s++SESSION|SELECT\\s++(?:pg_catalog\\.)?set_config)\\b");
    private static final Pattern CALL = Pattern.compile(START + "(?:\\{|(?:CALL|DO|WITH)\\b|(?:RE)?SET\\s[^(]*+\\("
            + "|SELECT\\s++(?:(?:[\\w*]++|count\\(.\\))\\s++FROM\\s++)?+(?!count\\(|nextval\\()[^\\s(,]++\\s*+\\()");
    private static final Pattern SELECT = Pattern.compile(START + "SELECT\\s++(?!count\\(|nextval\\()");
    private static final Pattern LITERAL = Pattern.compile("'([^']*+)'");
    private static final Pattern ASSIGNMENT = Pattern.compile("(?i)@[\\w.$]++\\s*+:=|\\bINTO\\s++@");
    private static final Pattern LAST_RESULT = Pattern.compile("(?i)\\b(?:FOUND_ROWS|ROW_COUNT)\\s*+\\(|@@warning_count"
            + "|\\bSHOW\\s++(?:WARNINGS|ERRORS)|\\bGET\\s++DIAGNOSTICS");
    private static final Pattern LOCAL = Pattern.compile("(?i)\\bSET\\s++LOCAL\\b|,\\s*+'?t(?:rue)?'?\\s*+\\)");
    /** All literals but the names. A value may be a user's text. */
    private static final Pattern VALUE =
            Pattern.compile("(?i)(?:pg_catalog\\.)?set_config\\s*+\\(\\s*+('[^']*+')?|'[^']*+'");
    private static final Pattern NAME_AS_PARAMETER = Pattern.compile("(?i)set_config\\s*+\\(\\s*+\\?");
    private static final Pattern WORD = Pattern.compile("[\\w.@$]++");
    private static final Pattern OWN_NAME = Pattern.compile("role|@[\\w.$]++|[a-z_][\\w$]*+(?:\\.[a-z_][\\w$]*+)++");
    private static final Set<String> FOR_SCHEMA = Set.of(SCHEMA, "use", "schema", "current_schema");

    private final Set<String> names = new LinkedHashSet<>();
    /** The names that are only from routines, each with whether its change is local. */
    private final Map<String, Boolean> indirect = new HashMap<>();
    /** The known beginnings of names that routines compute, perhaps from an argument. */
    private final Map<String, Boolean> prefixes = new HashMap<>();
    private String lastSql = "";
    private boolean isChange;
    private boolean takesNames;
    private boolean isLocal;

    /** Whether a call of a connection or a statement carries out what has been noticed. */
    public static boolean takesEffect(Method method) {
        return method.getName().startsWith("execute") || setsSchema(method);
    }

    /** Whether the statement's purpose may be a routine's effect, or an assignment to a user variable. */
    public static boolean isCall(String sql) {
        int parenthesis = sql.indexOf('(');
        boolean isBeforeTables = parenthesis >= 0 && sql.lastIndexOf(" from ", parenthesis) < 0
                && sql.lastIndexOf(" FROM ", parenthesis) < 0;
        return (CALL.matcher(sql).lookingAt() || isBeforeTables && SELECT.matcher(sql).lookingAt()
                || sql.indexOf('@') >= 0 && ASSIGNMENT.matcher(sql).find()) && !readsLastResult(sql);
    }

    /** Whether a query before the statement would change its result. */
    public static boolean readsLastResult(String sql) {
        return LAST_RESULT.matcher(sql).find();
    }

    public boolean readsLastResult() {
        return readsLastResult(lastSql);
    }

    private static boolean setsSchema(Method method) {
        return method.getName().equals("setSchema") || method.getName().equals("setCatalog");
    }

    /** Pass each call of a connection and of its statements. Returns the names for the last text of SQL. */
    public Set<String> notice(Connection connection, Method method, Object[] arguments) throws SQLException {
        String name = method.getName();
        if (setsSchema(method)) {
            begin("SET SCHEMA", false);
        } else if (arguments != null && arguments[0] instanceof String sql
                && (name.startsWith("execute") || name.startsWith("prepare") || name.equals("addBatch"))) {
            begin(sql, name.equals("addBatch"));
            if (isCall(sql)) {
                addIndirect(connection.getClientInfo(CHANGES_OF + sql));
            }
        } else {
            noticeParameter(arguments);
        }
        return names;
    }

    /** Each argument of set_config may be a parameter. */
    public void noticeParameter(Object[] arguments) {
        if (arguments != null && arguments.length > 1 && arguments[1] instanceof String text) {
            noticeArgument(text);
        }
        if (isChange && arguments != null && arguments.length > 1) {
            isLocal |= Boolean.TRUE.equals(arguments[1]);
            names.addAll(takesNames && arguments[1] instanceof String text ? find(text) : List.of());
        }
    }

    private void begin(String sql, boolean isInBatch) {
        if (!isInBatch) {
            names.clear();
            indirect.clear();
            prefixes.clear();
        }
        lastSql = sql;
        isChange = CHANGE.matcher(sql).lookingAt();
        if (isChange) {
            isLocal = LOCAL.matcher(sql).find();
            names.addAll(find(VALUE.matcher(sql).replaceAll(" $1 ")));
            takesNames = NAME_AS_PARAMETER.matcher(sql).find();
        }
    }

    private void addIndirect(String changes) {
        for (String change : changes == null || changes.isEmpty() ? new String[0] : changes.split(" ")) {
            String[] parts = change.split("=");
            if (parts[0].endsWith("*") && !parts[0].equals(ANY_VARIABLE)) {
                prefixes.put(parts[0].replace("*", ""), Boolean.valueOf(parts[1]));
            } else {
                addIndirect(parts[0], Boolean.parseBoolean(parts[1]));
            }
        }
        LITERAL.matcher(lastSql).results().forEach(literal -> noticeArgument(literal.group(1)));
    }

    private void addIndirect(String name, boolean isForTransaction) {
        if (names.add(name)) {
            indirect.put(name, isForTransaction);
        }
    }

    private void noticeArgument(String text) {
        if (!prefixes.isEmpty() && WORD.matcher(text).matches()) {
            prefixes.forEach((prefix, isForTransaction) ->
                    find(prefix + text).forEach(name -> addIndirect(name, isForTransaction)));
        }
    }

    /** Whether the last statement may also leave the setting as it is. */
    public boolean isIndirect(String name) {
        return indirect.containsKey(name);
    }

    /** Whether the last change is only for the transaction. */
    public boolean isLocal(String name) {
        return indirect.getOrDefault(name, isLocal);
    }

    /** The text is a statement that changes settings, or one of its parameters. The names are safe to put into SQL. */
    public static List<String> find(String text) {
        return WORD.matcher(text).results().map(word -> word.group().toLowerCase(Locale.ROOT))
                .filter(word -> FOR_SCHEMA.contains(word) || OWN_NAME.matcher(word).matches())
                .map(word -> FOR_SCHEMA.contains(word) ? SCHEMA : word).toList();
    }
}
