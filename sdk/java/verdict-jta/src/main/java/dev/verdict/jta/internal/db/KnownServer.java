package dev.verdict.jta.internal.db;

import java.sql.SQLException;

/**
 * The PostgreSQL on which a branch has written. It lets the next one send its checks and its PREPARE in one message.
 * That message assumes that the branch has written too, has its login role, and runs on this server. Otherwise a
 * statement fails before PREPARE. The branch then returns to a savepoint, and takes two messages.
 *
 * @param identity the system and the timeline, as in the evidence
 * @param startedMs null if the server shows no position in its log
 */
public record KnownServer(String startedAt, String identity, String startedMs) {
    public static final String STARTED_AT =
            "to_char(pg_postmaster_start_time() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US+00')";
    public static final String UNDO = "ROLLBACK TO SAVEPOINT verdict_checks";
    /** The name of a setting that does not exist, and so a part of the error. */
    private static final String WRONG_ASSUMPTION = "harmless: verdict checks this branch again";

    /** Statements whose only value is the payload of the branch. They fail unless the assumptions hold. */
    public String selectEvidence() {
        String position = startedMs != null
                ? ", '+', pg_current_wal_insert_lsn() - '0/0', '-" + startedMs + "'" : "";
        return "SAVEPOINT verdict_checks; SELECT CASE WHEN pg_current_xact_id_if_assigned() IS NOT NULL "
                + "AND pg_postmaster_start_time() = '" + startedAt + "' "
                + "AND " + DeferredTriggers.IS_LOGIN_ROLE + " "
                + "THEN concat(pg_current_xact_id(), '@" + identity + "'" + position + ") "
                + "ELSE current_setting('" + WRONG_ASSUMPTION + "') END";
    }

    public static boolean isWrongAssumption(SQLException error) {
        return "42704".equals(error.getSQLState()) && String.valueOf(error.getMessage()).contains(WRONG_ASSUMPTION);
    }
}
