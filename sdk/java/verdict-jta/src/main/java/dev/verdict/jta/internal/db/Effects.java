package dev.verdict.jta.internal.db;

import java.util.Locale;
import java.util.Set;
import java.util.regex.Pattern;

/** What a branch's statements may leave behind until it ends, from the least to the most. In doubt it is more. */
public enum Effects {
    /** Queries with only well-known functions. */
    NONE,
    /** Queries with other functions, which may write. The database has to confirm that they have not. */
    FUNCTIONS,
    /** Also locks and notifications. */
    ANY;

    private static final Pattern LASTING = Pattern.compile(
            "(?i)\\b(?:UPDATE|SHARE|INTO)\\b|(?:lock|notify)\\w*+\\W?\\s*+\\(|/\\*M?!");
    private static final Pattern SETTING = Pattern.compile("(?i)\\s*+(?:USE|RESET|SET)\\s++(?!STATEMENT)[^;(]*+");
    private static final Pattern COMMON_TABLE = Pattern.compile("(?i)\\s*+WITH\\s[^;]*+");
    /** A name, or the end of a quoted name or a comment, before a parenthesis. */
    private static final Pattern CALL = Pattern.compile("(?U)((?<![\\w$.])[\\w$.]++|[`\"]|\\*/)\\s*+\\(");
    private static final Set<String> HARMLESS = Set.of(("abs all and any as avg between by cast coalesce concat "
            + "concat_ws count date date_format distinct else exists find_in_set from group_concat having if ifnull in "
            + "join length like lower max min not now nullif on or over replace round row_number select substring sum "
            + "then trim union upper using when where").split(" "));

    public Effects after(String sql) {
        if (SETTING.matcher(sql).matches()) {
            return this;
        }
        if (this == ANY || !TextKind.isQuery(sql) && !COMMON_TABLE.matcher(sql).matches()
                || LASTING.matcher(sql).find()) {
            return ANY;
        }
        return TextKind.isQuery(sql) && CALL.matcher(sql).results()
                .allMatch(each -> HARMLESS.contains(each.group(1).toLowerCase(Locale.ROOT))) ? this : FUNCTIONS;
    }
}
