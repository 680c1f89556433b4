package dev.verdict.jta.internal.tenants;

import dev.verdict.jta.internal.SettingNames;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.regex.MatchResult;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** What the text of a routine, or of a statement that calls one, shows about settings. It can name too many. */
record RoutineText(String text) {
    /** Stands for a name that a routine of PostgreSQL computes. */
    static final String COMPUTED = "*";

    private static final Pattern COMMENT = Pattern.compile("(?s)('[^']*+')|/\\*.*?(?:\\*/|$)|--[^\\n]*+");
    private static final Pattern LITERAL = Pattern.compile("'[^']*+'");
    private static final Pattern CALLED = Pattern.compile("(?U)\\bcall\\s++(?:[\\w$]++\\.)?+([\\w$]++)(?!-)"
            + "|(?<![\\w$])([\\w$]++)\\s*+\\(");
    /** Not the SET of an UPDATE. */
    private static final Pattern SET = Pattern.compile("(?:^|[;'$]|\\b(?:begin|then|else|loop)\\s)\\s*+"
            + "(?:re)?set\\s++(?:(local)\\s++|session\\s++)?+(?:([\\w.$]++)(?!%|(?<=[._])'))?");
    private static final Pattern SET_CONFIG = Pattern.compile("\\bset_config\\s*+\\(");
    private static final Pattern FIXED_NAME = Pattern.compile("\\s*+'([^']*+)'(?:::\\w++)?\\s*+,");
    private static final Pattern PREFIX = Pattern.compile("\\b\\w++\\.[\\w.]*+(?<=[._])(?=['%])");
    private static final Pattern FOR_SESSION = Pattern.compile(",\\s*+'*+f(?:alse)?'*+(?:::\\w++)?\\s*+\\)");
    private static final Pattern ASSIGNED = Pattern.compile("(?:\\bset|,)\\s*+@[\\w.$]++\\s*+=|@[\\w.$]++\\s*+:="
            + "|\\binto\\s*+(?:[@\\w.$]++\\s*+,\\s*+)*+[@\\w.$]++|\\bcall\\s[^;]*+");

    RoutineText {
        text = COMMENT.matcher(text).replaceAll(found -> found.group(1) == null ? " " : "$1")
                .replace("\"", "").replace("`", "").toLowerCase(Locale.ROOT);
    }

    /** A statement's literals may be a user's text. Those of a routine may be SQL. */
    RoutineText withoutLiterals() {
        return new RoutineText(LITERAL.matcher(text).replaceAll(" "));
    }

    boolean isBlock() {
        return text.stripLeading().startsWith("do");
    }

    /** Without their schemas. */
    List<String> findCalls() {
        return CALLED.matcher(text).results().map(call -> call.group(call.group(1) == null ? 2 : 1)).toList();
    }

    /** The value says whether the change is only for the transaction, which is assumed if the text does not tell. */
    Map<String, Boolean> findParameters() {
        Map<String, Boolean> found = new LinkedHashMap<>();
        SET.matcher(text).results().forEach(set -> add(found, set.group(2), set.group(1) != null));
        Stream.of(SET_CONFIG.split(text)).skip(1).forEach(arguments -> {
            Matcher name = FIXED_NAME.matcher(arguments);
            add(found, name.lookingAt() ? name.group(1) : null, !FOR_SESSION.matcher(ownPart(arguments)).find());
        });
        return found;
    }

    /** With what a computed name may begin, such as "app.". */
    List<String> findPrefixes() {
        return PREFIX.matcher(text).results().map(MatchResult::group).toList();
    }

    /** Up to the parenthesis that closes the call, and without what further parentheses enclose. */
    private static String ownPart(String arguments) {
        StringBuilder own = new StringBuilder();
        for (int index = 0, depth = 0; index < arguments.length() && depth >= 0; index++) {
            char next = arguments.charAt(index);
            if (depth == 0) {
                own.append(next);
            }
            depth += next == '(' ? 1 : next == ')' ? -1 : 0;
        }
        return own.toString();
    }

    private static void add(Map<String, Boolean> found, String word, boolean isLocal) {
        (word == null ? List.of(COMPUTED) : SettingNames.find(word))
                .forEach(name -> found.merge(name, isLocal, Boolean::logicalAnd));
    }

    /** Without the user variables that it only reads. */
    RoutineText keepAssignments() {
        return new RoutineText(String.join(" ", ASSIGNED.matcher(text).results().map(MatchResult::group).toList()));
    }

    /** The user variables of MariaDB and MySQL, in the form of {@link #findParameters}. */
    Map<String, Boolean> findVariables() {
        Map<String, Boolean> found = new LinkedHashMap<>();
        SettingNames.find(text).stream().filter(name -> name.startsWith("@")).forEach(name -> found.put(name, false));
        return found;
    }
}
