package dev.verdict.jta;

import dev.verdict.jta.internal.SettingNames;
import java.util.regex.Pattern;

/** What a text of SQL can do to its transaction, from the least to the most. */
enum TextKind {
    /** One statement that reads or writes rows. It cannot end the transaction. */
    DATA,
    OTHER,
    /** It may call a procedure. */
    CALL,
    /** The same with an argument such as ROW_COUNT(), which a query before it would change. */
    CALL_WITH_COUNT,
    /** The database would take one of its statements for the commit of a branch. */
    COMMIT;

    private static final Pattern DATA_VERB = Pattern.compile("(?i)\\s*+(?:SELECT|INSERT|UPDATE|DELETE|WITH)\\s");
    private static final Pattern CALL_VERB = Pattern.compile("(?i)\\b(?:CALL|EXECUTE|NOT\\s++ATOMIC)\\b");
    private static final Pattern QUERY = Pattern.compile("(?is)\\s*+(?:/\\*.*?\\*/\\s*+)?SELECT\\s[^;]*+");

    /** For a text that is neither data nor a commit. */
    static TextKind ofOther(String sql) {
        return !CALL_VERB.matcher(sql).find() ? OTHER : SettingNames.readsLastResult(sql) ? CALL_WITH_COUNT : CALL;
    }

    /** It can still write through a function. */
    static boolean isQuery(String sql) {
        return QUERY.matcher(sql).matches();
    }

    static boolean isData(String sql) {
        return sql.indexOf(';') < 0 && DATA_VERB.matcher(sql).lookingAt();
    }

    TextKind and(TextKind other) {
        return compareTo(other) >= 0 ? this : other;
    }
}
