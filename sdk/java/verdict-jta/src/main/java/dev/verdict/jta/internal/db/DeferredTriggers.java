package dev.verdict.jta.internal.db;

/**
 * When the deferred triggers of a branch in PostgreSQL run.
 *
 * <p>PREPARE TRANSACTION runs deferred triggers as COMMIT does. But only the role that prepares a transaction can
 * end it, so a session with another role first returns to its login role, which the cluster also uses.
 *
 * <p>Before PostgreSQL 18, the triggers would then have that role's rights. So they run early, with SET CONSTRAINTS.
 * That also runs the triggers that they cause at once, and not at the end, so a branch with such triggers is
 * refused.
 */
public final class DeferredTriggers {
    /** Whether the session has its login role. Only a reset shows that role, so this resets the user and sets it. */
    public static final String IS_LOGIN_ROLE = """
            CASE WHEN current_user = session_user THEN (
                SELECT login = set_config('session_authorization', worker, true)
                FROM (SELECT session_user::text AS worker,
                    set_config('session_authorization', NULL, true) AS login) AS users)
                ELSE false END""";
    public static final String MAY_EXIST =
            "pg_current_xact_id_if_assigned() IS NOT NULL AND EXISTS (SELECT FROM pg_trigger WHERE tgdeferrable)";
    /** COMMIT has no statement timeout either. */
    public static final String LEAVE_ROLE = """
            SET LOCAL statement_timeout = 0;
            DO $verdict$ /* before PREPARE TRANSACTION */ DECLARE
                advice text := 'Deferred triggers of a changed role run early in a branch, and these '
                    || 'write to a table with deferred triggers or constraints. Run RESET ROLE or SET \
            CONSTRAINTS ALL IMMEDIATE '
                    || 'before the commit, or use PostgreSQL 18 and current_user';
                count_writes text := 'SELECT sum(n) AS total, sum(n) FILTER (WHERE tgfoid >= 16384) AS own
                    FROM pg_trigger,
                    LATERAL (SELECT (tgtype & 4) * pg_stat_get_xact_tuples_inserted(tgrelid)
                        + (tgtype & 8) * pg_stat_get_xact_tuples_deleted(tgrelid)
                        + (tgtype & 16) * pg_stat_get_xact_tuples_updated(tgrelid) AS n) AS writes
                    WHERE tgdeferrable AND tgenabled <> ''D''';
                earlier record; later record;
            BEGIN
                IF (IS_LOGIN_ROLE)
                    OR current_setting('server_version_num')::int >= 180000 AND NOT EXISTS (
                    SELECT FROM pg_proc WHERE oid >= 16384 AND prosrc ~* 'session_user|current_setting *[(] *''role''')
                THEN RETURN; END IF;
                EXECUTE count_writes INTO earlier;
                BEGIN
                    SET CONSTRAINTS ALL IMMEDIATE;
                EXCEPTION WHEN OTHERS THEN
                    EXECUTE count_writes INTO later;
                    IF later.total > earlier.total THEN
                        RAISE USING errcode = SQLSTATE, message = SQLERRM || '. ' || advice;
                    END IF;
                    RAISE;
                END;
                EXECUTE count_writes INTO later;
                IF later.own > earlier.own THEN RAISE feature_not_supported USING message = advice; END IF;
                IF later.own IS NOT NULL AND NOT current_setting('track_counts')::bool THEN
                    RAISE feature_not_supported USING
                        message = 'turn track_counts on: it shows what deferred triggers write';
                END IF;
            END $verdict$;
            SET LOCAL SESSION AUTHORIZATION DEFAULT; SET LOCAL ROLE NONE;
            """.replace("IS_LOGIN_ROLE", IS_LOGIN_ROLE);

    private DeferredTriggers() {
    }
}
