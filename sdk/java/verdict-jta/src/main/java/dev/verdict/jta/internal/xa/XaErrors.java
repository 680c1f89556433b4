package dev.verdict.jta.internal.xa;

import dev.verdict.v1.Reason;
import dev.verdict.v1.Settlement;
import java.nio.charset.StandardCharsets;
import java.sql.SQLException;
import java.util.Optional;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;

/** What the errors of XA calls mean. A driver's unchecked exception counts as an error without a meaning. */
public final class XaErrors {
    private XaErrors() {
    }

    public static XAException create(int code, String text, Throwable cause) {
        XAException error = new XAException(text);
        error.errorCode = code;
        error.initCause(cause);
        return error;
    }

    public static int code(Exception error) {
        return error instanceof XAException xa ? xa.errorCode : XAException.XAER_RMERR;
    }

    public static boolean isRolledBack(Exception error) {
        return code(error) >= XAException.XA_RBBASE && code(error) <= XAException.XA_RBEND;
    }

    public static boolean isUnknownBranch(Exception error) {
        return code(error) == XAException.XAER_NOTA;
    }

    /** Whether the resource keeps the branch until {@code forget} is called. */
    public static boolean isHeuristic(Exception error) {
        return code(error) >= XAException.XA_HEURMIX && code(error) <= XAException.XA_HEURHAZ;
    }

    /** How a branch ended whose commit or rollback failed. Empty if the error does not show that. */
    public static Optional<Settlement> settlement(Exception error, boolean commit) {
        if (isRolledBack(error) || code(error) == XAException.XA_HEURRB) {
            return Optional.of(commit ? Settlement.HEURISTIC_ROLLBACK : Settlement.DONE);
        }
        return switch (code(error)) {
            case XAException.XA_HEURCOM -> Optional.of(commit ? Settlement.DONE : Settlement.HEURISTIC_COMMIT);
            case XAException.XA_HEURMIX -> Optional.of(Settlement.HEURISTIC_MIXED);
            case XAException.XA_HEURHAZ -> Optional.of(Settlement.HEURISTIC_HAZARD);
            default -> Optional.empty();
        };
    }

    /**
     * Whether a prepared branch whose commit or rollback failed may have ended against the decision. XA says so of
     * XAER_RMERR, and XAER_NOTA hides an end by hand. XA_RETRY and a lost connection do not.
     */
    public static boolean mayContradict(Exception error, boolean commit) {
        if (settlement(error, commit).equals(Optional.of(Settlement.DONE))) {
            return false;
        }
        boolean isLost = error.getCause() instanceof SQLException sql && sql.getSQLState() != null
                && sql.getSQLState().startsWith("08");
        return switch (code(error)) {
            case XAException.XA_RETRY, XAException.XAER_RMFAIL -> false;
            // MariaDB's driver has no code for a lost connection.
            case XAResource.XA_OK -> !isLost;
            default -> true;
        };
    }

    public static String describe(Exception error) {
        Throwable source = error.getMessage() == null && error.getCause() != null ? error.getCause() : error;
        String text = source.getMessage() == null ? source.getClass().getName() : source.getMessage();
        return error instanceof XAException xa ? text + " (XA code " + xa.errorCode + ")" : text;
    }

    public static Reason refusal(String resource, Exception error) {
        String state = error.getCause() instanceof SQLException sql ? sql.getSQLState() : null;
        // Lost connections, deadlocks, lack of resources and shutdowns.
        boolean isRetryable = state != null && state.matches("(08|25P03|40|53|55P03|57).*") || switch (code(error)) {
            case XAException.XA_RBCOMMFAIL, XAException.XA_RBDEADLOCK, XAException.XA_RBTIMEOUT,
                    XAException.XA_RBTRANSIENT, XAException.XAER_RMFAIL -> true;
            default -> false;
        };
        isRetryable |= SqlErrors.isConflict(error);
        return Reason.newBuilder().setCode("REFUSED").setText(shorten(resource + ": " + describe(error)))
                .setSourceCode(state == null ? Integer.toString(code(error)) : state).setRetryable(isRetryable).build();
    }

    /** The cluster keeps reasons in its log. The whole text is in the exception. */
    public static String shorten(String text) {
        byte[] bytes = text.getBytes(StandardCharsets.UTF_8);
        return bytes.length <= 250 ? text : new String(bytes, 0, 250, StandardCharsets.UTF_8);
    }
}
