package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.Libraries;
import java.sql.SQLException;
import java.util.Collection;
import org.springframework.dao.CannotAcquireLockException;
import org.springframework.dao.DataAccessException;
import org.springframework.jdbc.support.SQLStateSQLExceptionTranslator;
import org.springframework.transaction.UnexpectedRollbackException;

/** Finds the exception that Spring's local transaction managers throw for a commit that has rolled back. */
final class CommitErrors {
    private CommitErrors() {
    }

    /** A deadlock's victim fails in the same way at its commit, where Hibernate writes, as in a statement. */
    static void throwIfVictim(UnexpectedRollbackException error) {
        if (error.getCause() != null && error.getCause().getCause() instanceof SQLException abort
                && abort.getClass().getPackageName().equals(VerdictTransactionManager.class.getPackageName())
                && "40001".equals(abort.getSQLState())) {
            throw new CannotAcquireLockException(error.getCause().getMessage(), abort);
        }
    }

    static RuntimeException translate(UnexpectedRollbackException error, Collection<Object> factories) {
        for (Throwable cause = error.getCause(); cause != null; cause = cause.getCause()) {
            if (cause instanceof SQLException sql && Libraries.HAS_SPRING_JDBC && isConflictOrConstraint(sql)) {
                return new SQLStateSQLExceptionTranslator().translate("commit", null, sql);
            }
            // Spring takes these two for a misuse of JPA, but any synchronization may have thrown them.
            if (cause instanceof RuntimeException flush && !(cause instanceof IllegalStateException)
                    && !(cause instanceof IllegalArgumentException)) {
                for (Object factory : factories) {
                    if (Sessions.translate(factory, flush) instanceof DataAccessException translated) {
                        return translated;
                    }
                }
            }
        }
        return error;
    }

    private static boolean isConflictOrConstraint(SQLException error) {
        return error.getSQLState() != null && error.getSQLState().matches("(23|40)...");
    }
}
