package dev.verdict.jta.internal.db;

import java.util.regex.Pattern;

/** What a text of SQL can do to its transaction, from the least to the most. */
public enum TextKind {
    /** One statement that reads or writes rows. It cannot end the transaction. */
    DATA,
    /** Only SET TRANSACTION ISOLATION LEVEL, which PostgreSQL refuses within a savepoint. */
    ISOLATION,
    OTHER,
    /** It may run ROLLBACK, as in a procedure or a compound statement. */
    CALL,
    /** The database would take one of its statements for the commit of a branch. */
    COMMIT,
    /** It surely ends the transaction, so a branch refuses it. */
    END;

    /** Hibernate can put a comment first. PostgreSQL nests comments, and MariaDB runs those that begin with a sign. */
    private static final Pattern DATA_VERB = Pattern.compile(
            "(?is)\\s*+(?:/\\*\\s(?:(?!/\\*|\\*/).)*+\\*/\\s*+)?(?:SELECT|INSERT|UPDATE|DELETE|WITH)\\s");
    private static final Pattern CALL_VERB =
            Pattern.compile("(?i)\\b(?:CALL|EXECUTE|ROLLBACK(?!\\s++(?:WORK\\s++)?TO\\b))\\b");
    /** A compound statement of MariaDB. In its Oracle mode, that can call a procedure without CALL. */
    private static final Pattern COMPOUND = Pattern.compile("(?is)[^;]*+;.*\\bEND\\b");
    private static final Pattern ISOLATION_LEVEL = Pattern.compile(
            "(?i)\\s*+SET\\s++TRANSACTION\\s++ISOLATION\\s++LEVEL\\s++(?:SERIALIZABLE|\\w++\\s++\\w++)[\\s;]*+");
    private static final Pattern QUERY = Pattern.compile("(?is)\\s*+(?>/\\*.*?\\*/\\s*+)?SELECT\\s[^;]*+");

    /** For a text that is neither data nor a commit. */
    public static TextKind ofOther(String sql) {
        if (ISOLATION_LEVEL.matcher(sql).matches()) {
            return ISOLATION;
        }
        return CALL_VERB.matcher(sql).find() || COMPOUND.matcher(sql).lookingAt() ? CALL : OTHER;
    }

    /** It can still write through a function. */
    public static boolean isQuery(String sql) {
        return QUERY.matcher(sql).matches();
    }

    public static boolean isData(String sql) {
        int end = sql.indexOf(';');
        return (end < 0 || sql.substring(end + 1).isBlank()) && DATA_VERB.matcher(sql).lookingAt();
    }

    public TextKind and(TextKind other) {
        return compareTo(other) >= 0 ? this : other;
    }
}
