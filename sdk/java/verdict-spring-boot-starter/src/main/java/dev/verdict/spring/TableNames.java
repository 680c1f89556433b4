package dev.verdict.spring;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Locale;
import java.util.Set;
import java.util.regex.MatchResult;
import java.util.regex.Pattern;

/** Finds the tables and sequences that a statement names without a schema. */
final class TableNames {
    private static final Pattern TOKEN = Pattern.compile("'[^']*+'|--[^\\n]*+|/\\*.*?\\*/|[\\w$]++|[(),.]",
            Pattern.DOTALL | Pattern.UNICODE_CHARACTER_CLASS);
    private static final Set<String> BEFORE_NAME = Set.of("from", "join", "into", "update", "insert", "replace",
            "ignore", "only", "table", "truncate", "using", "for", "nextval", "currval", "setval");
    private static final Set<String> BEFORE_LIST = Set.of("from", "update", "truncate", "using");
    private static final Set<String> AFTER_LIST =
            Set.of("select", "set", "where", "group", "order", "returning", "values", "key", "window");

    private TableNames() {
    }

    /** In lower case, and with some words that are no tables. */
    static List<String> findUnqualified(String sql) {
        List<String> tokens = TOKEN.matcher(sql.toLowerCase(Locale.ROOT)).results().map(MatchResult::group)
                .filter(each -> !each.startsWith("--") && !each.startsWith("/*")).toList();
        List<String> names = new ArrayList<>();
        Deque<Boolean> outerLists = new ArrayDeque<>();
        boolean isInList = false;
        boolean expectsName = false;
        for (int index = 0; index < tokens.size(); index++) {
            String token = tokens.get(index);
            if (token.equals("(")) {
                outerLists.push(isInList);
                isInList &= expectsName;
                continue;
            }
            if (expectsName && (index + 1 == tokens.size() || !tokens.get(index + 1).equals("."))) {
                names.add(token.replace("'", ""));
            }
            isInList = token.equals(")") ? Boolean.TRUE.equals(outerLists.poll())
                    : BEFORE_LIST.contains(token) || isInList && !AFTER_LIST.contains(token);
            expectsName = BEFORE_NAME.contains(token) || isInList && token.equals(",");
        }
        return names;
    }
}
