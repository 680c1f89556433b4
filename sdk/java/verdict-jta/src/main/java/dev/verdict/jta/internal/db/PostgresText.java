package dev.verdict.jta.internal.db;

import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Finds statements in a text for PostgreSQL, outside of its strings, quoted names and comments. */
public final class PostgresText {
    private static final Pattern ENDS = Pattern.compile(
            "(?i)(COMMIT|END|ABORT|PREPARE\\s+TRANSACTION|ROLLBACK(?!(\\s+(WORK|TRANSACTION))?\\s+TO\\b))\\b");
    private static final Pattern BODY = Pattern.compile("(?i)BEGIN\\s+ATOMIC\\b(?!\\s+END\\b)");
    private static final Pattern DOLLAR_QUOTE = Pattern.compile("\\$([\\p{L}_][\\p{L}\\d_]*+)?\\$");

    private PostgresText() {
    }

    /** Whether the text has a statement that commits or rolls back. */
    public static boolean endsTransaction(String sql) {
        return hasStatement(sql, ENDS);
    }

    public static boolean hasStatement(String sql, Pattern start) {
        int lastSemicolon = sql.lastIndexOf(';');
        boolean isAtStart = true;
        // The body of a function has semicolons of its own, and its last statement is END.
        boolean isInBody = false;
        int at = 0;
        while (at < sql.length() && (isAtStart || at <= lastSemicolon)) {
            char next = sql.charAt(at);
            if (sql.startsWith("--", at)) {
                at = skipLine(sql, at);
            } else if (sql.startsWith("/*", at)) {
                at = skipComment(sql, at);
            } else if (next == ';' || Character.isWhitespace(next)) {
                isAtStart |= next == ';';
                at++;
            } else if (isAtStart && isInBody) {
                isInBody = !sql.regionMatches(true, at, "END", 0, 3);
                isAtStart = false;
            } else if (isAtStart && start.matcher(sql).region(at, sql.length()).lookingAt()) {
                return true;
            } else {
                isAtStart = false;
                isInBody |= (next == 'b' || next == 'B') && BODY.matcher(sql).region(at, sql.length()).lookingAt();
                at = skipToken(sql, at);
            }
        }
        return false;
    }

    private static int skipLine(String sql, int start) {
        int at = start;
        while (at < sql.length() && sql.charAt(at) != '\n' && sql.charAt(at) != '\r') {
            at++;
        }
        return at;
    }

    /** Comments nest. */
    private static int skipComment(String sql, int start) {
        int depth = 0;
        int at = start;
        do {
            int change = sql.startsWith("/*", at) ? 1 : sql.startsWith("*/", at) ? -1 : 0;
            depth += change;
            at += change == 0 ? 1 : 2;
        } while (depth > 0 && at < sql.length());
        return at;
    }

    private static int skipToken(String sql, int start) {
        char first = sql.charAt(start);
        if (first == '\'' || first == '"') {
            return skipQuoted(sql, start, false);
        }
        if (sql.regionMatches(true, start, "E'", 0, 2)) {
            return skipQuoted(sql, start + 1, true);
        }
        if (first == '$') {
            Matcher quote = DOLLAR_QUOTE.matcher(sql).region(start, sql.length());
            if (quote.lookingAt()) {
                int end = sql.indexOf(quote.group(), quote.end());
                return end < 0 ? sql.length() : end + quote.group().length();
            }
        }
        int at = start + 1;
        while (isInName(first) && at < sql.length() && isInName(sql.charAt(at))) {
            at++;
        }
        return at;
    }

    private static boolean isInName(char next) {
        return Character.isLetterOrDigit(next) || next == '_' || next == '$';
    }

    private static int skipQuoted(String sql, int start, boolean hasEscapes) {
        char quote = sql.charAt(start);
        for (int at = start + 1; at < sql.length(); at++) {
            boolean isQuote = sql.charAt(at) == quote;
            if (isQuote && (at + 1 == sql.length() || sql.charAt(at + 1) != quote)) {
                return at + 1;
            }
            if (isQuote || hasEscapes && sql.charAt(at) == '\\') {
                at++;
            }
        }
        return sql.length();
    }
}
