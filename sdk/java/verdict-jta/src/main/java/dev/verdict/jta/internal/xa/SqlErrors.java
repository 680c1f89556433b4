package dev.verdict.jta.internal.xa;

import java.sql.SQLException;
import java.util.Objects;
import java.util.Set;
import java.util.function.Predicate;
import java.util.stream.Stream;

/** Classifies the errors of PostgreSQL, MariaDB and MySQL, also beneath the exceptions of libraries. */
public final class SqlErrors {
    /** Causes can form a cycle. */
    private static final int MAX_DEPTH = 50;
    /** A changed row, a lock timeout, a deadlock, and NOWAIT. */
    private static final Set<Integer> MYSQL_CONFLICTS = Set.of(1020, 1205, 1213, 3572);

    private SqlErrors() {
    }

    public static boolean isConflict(Throwable error) {
        return hasCause(error, each -> hasState(each, "40001|40P01|55P03")
                || hasState(each, "HY000") && MYSQL_CONFLICTS.contains(each.getErrorCode()));
    }

    public static boolean isCancel(Throwable error) {
        return hasCause(error, each -> hasState(each, "57014") || each.getErrorCode() == 1317);
    }

    public static boolean isLostSession(Throwable error) {
        return hasCause(error, each -> hasState(each, "70100") || each.getErrorCode() == 3169)
                || isLostConnection(error);
    }

    /** Without the errors that MariaDB and MySQL also report for a cancelled statement. */
    public static boolean isLostConnection(Throwable error) {
        return hasCause(error, each -> hasState(each, "08...|57P01|25P03"));
    }

    private static boolean hasState(SQLException error, String pattern) {
        return error.getSQLState() != null && error.getSQLState().matches(pattern);
    }

    private static boolean hasCause(Throwable error, Predicate<SQLException> test) {
        return Stream.iterate(error, Objects::nonNull, Throwable::getCause).limit(MAX_DEPTH)
                .anyMatch(each -> each instanceof SQLException sql && test.test(sql));
    }
}
