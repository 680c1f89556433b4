package dev.verdict.spring;

import java.util.List;
import java.util.Locale;
import java.util.regex.Pattern;

/** Finds the tables that a statement names without a schema. */
final class TableNames {
    private static final Pattern TEXT_OR_COMMENT = Pattern.compile("'[^']*+'|--[^\\n]*+|/\\*.*?\\*/", Pattern.DOTALL);
    /** It looks ahead, because the word after a keyword may be the next keyword. */
    private static final Pattern NAME = Pattern.compile(
            "\\b(?:from|join|into|update|insert|replace|ignore|only|table|truncate|using)\\b"
                    + "(?=\\s*+[\"`]?+([\\w$]++)[\"`]?+(?!\\s*+\\.))",
            Pattern.UNICODE_CHARACTER_CLASS);

    private TableNames() {
    }

    /** In lower case, and with some words that are no tables. Of a list with commas, only the first. */
    static List<String> findUnqualified(String sql) {
        String code = TEXT_OR_COMMENT.matcher(sql).replaceAll(" ").toLowerCase(Locale.ROOT);
        return NAME.matcher(code).results().map(match -> match.group(1)).toList();
    }
}
