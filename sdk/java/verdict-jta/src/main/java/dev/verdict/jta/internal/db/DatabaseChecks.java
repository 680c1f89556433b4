package dev.verdict.jta.internal.db;

import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.function.Predicate;

/** Refuses a database that cannot prepare, or can lose what it has prepared. */
public final class DatabaseChecks {
    private static final int NO_SUCH_TABLE = 1146;
    /** For a table, and for a column. */
    private static final List<Integer> DENIED = List.of(1142, 1143);
    private static final String POSTGRES_SETTINGS = """
            SELECT name, setting FROM pg_settings WHERE name IN ('server_version_num', 'max_prepared_transactions',
                'max_connections', 'fsync', 'full_page_writes', 'synchronous_commit')
            UNION ALL SELECT 'pg_is_in_recovery()', pg_is_in_recovery()::text
            UNION ALL SELECT 'durable storage', coalesce(current_setting('verdict.durable_storage', true) = 'on'
                OR current_setting('neon.timeline_id', true) <> ''
                OR to_regproc('aurora_version') IS NOT NULL, false)::text
            UNION ALL SELECT 'the right to read the identity', (has_function_privilege('pg_control_system()', 'execute')
                AND has_function_privilege('pg_control_checkpoint()', 'execute')
                AND has_function_privilege('pg_walfile_name(pg_lsn)', 'execute'))::text""";
    private static final String MYSQL_SETTINGS = """
            SHOW GLOBAL VARIABLES WHERE Variable_name IN ('version', 'read_only', 'wsrep_on', 'innodb_force_recovery',
                'innodb_read_only', 'innodb_flush_log_at_trx_commit', 'log_bin', 'sync_binlog')""";
    private static final String READ_TABLE = "SELECT 1 FROM verdict_branches LIMIT 0";
    public static final String CREATE_TABLE = """
            CREATE TABLE IF NOT EXISTS verdict_branches (
                gtrid         BINARY(32)      NOT NULL,
                bqual         VARBINARY(64)   NOT NULL,
                connection_id BIGINT UNSIGNED NOT NULL,
                prepared_at   TIMESTAMP(3)    NOT NULL DEFAULT CURRENT_TIMESTAMP(3),
                PRIMARY KEY (gtrid, bqual)
            ) ENGINE = InnoDB""";

    private final String resource;
    private final Statement statement;
    private final Map<String, String> settings = new HashMap<>();

    public DatabaseChecks(String resource, Statement statement) {
        this.resource = resource;
        this.statement = statement;
    }

    public void checkPostgres() throws SQLException {
        read(POSTGRES_SETTINGS);
        refuseIf("server_version_num", value -> Integer.parseInt(value) < 130_000, "13 or newer is needed");
        refuseIf("pg_is_in_recovery()", "true"::equals, "a standby is read-only, name the primary");
        refuseIf("max_prepared_transactions", "0"::equals, "nothing can be prepared. Write max_prepared_transactions = "
                + settings.get("max_connections") + " in postgresql.conf and restart the server");
        refuseIf("the right to read the identity", "false"::equals, "GRANT EXECUTE ON FUNCTION "
                + "pg_control_system(), pg_control_checkpoint(), pg_walfile_name(pg_lsn) to this role");
        String durable = "a crash can lose votes, set it to on";
        for (String name : List.of("fsync", "full_page_writes")) {
            refuseIf(name, value -> value.equals("off") && !settings.get("durable storage").equals("true"),
                    durable + "; if the storage is durable without it, set verdict.durable_storage to on");
        }
        refuseIf("synchronous_commit", "off"::equals, durable);
    }

    public void checkMysql() throws SQLException {
        read(MYSQL_SETTINGS);
        String durable = "a crash can lose votes, set it to 1";
        refuseIf("version", DatabaseChecks::isOldMysql, "MariaDB 10.5, MySQL 8.0 or newer is needed");
        refuseIf("read_only", value -> !value.equals("OFF"), "name the server that takes writes");
        refuseIf("innodb_read_only", value -> !value.equals("OFF"), "name the server that takes writes");
        refuseIf("wsrep_on", "ON"::equals, "Galera does not replicate prepared branches");
        refuseIf("innodb_force_recovery", value -> !value.equals("0"), "set it to 0 and restart the server");
        refuseIf("innodb_flush_log_at_trx_commit", value -> !value.matches("[13]"), durable);
        refuseIf("sync_binlog", value -> "ON".equals(settings.get("log_bin")) && !value.equals("1"), durable);
        read("SELECT 'the database of the connection', COALESCE(DATABASE(), '(none)')");
        refuseIf("the database of the connection", "(none)"::equals, "name that of the resource in the URL");
    }

    private static boolean isOldMysql(String version) {
        String[] parts = version.split("\\D+");
        int number = Integer.parseInt(parts[0]) * 100 + Integer.parseInt(parts[1]);
        return number < (version.toLowerCase(Locale.ROOT).contains("mariadb") ? 1005 : 800);
    }

    void createTable() throws SQLException {
        try {
            if (!hasTable()) {
                statement.execute(CREATE_TABLE);
            }
            statement.execute(READ_TABLE);
            // Inserts nothing, but needs the privilege.
            statement.execute("INSERT INTO verdict_branches (gtrid, bqual, connection_id) "
                    + "SELECT '', '', 0 FROM DUAL WHERE FALSE");
        } catch (SQLException error) {
            throw new SQLException(resource + ": the table verdict_branches cannot be used (" + error.getMessage()
                    + "). Have an administrator grant SELECT and INSERT on it, after:\n" + CREATE_TABLE, error);
        }
    }

    boolean mayUpdateTable() throws SQLException {
        try {
            // With sql_safe_updates, the statement needs a limit.
            statement.execute("UPDATE verdict_branches SET connection_id = 0 WHERE FALSE LIMIT 1");
            return true;
        } catch (SQLException error) {
            if (!DENIED.contains(error.getErrorCode())) {
                throw error;
            }
            return false;
        }
    }

    /** True if the table cannot be read for another reason, which {@link #createTable} reports. */
    boolean hasTable() {
        try {
            statement.execute(READ_TABLE);
            return true;
        } catch (SQLException error) {
            return error.getErrorCode() != NO_SUCH_TABLE;
        }
    }

    boolean isEmpty() throws SQLException {
        try (ResultSet tables = statement.executeQuery(
                "SELECT 1 FROM information_schema.tables WHERE table_schema = DATABASE() LIMIT 1")) {
            return !tables.next();
        }
    }

    private void read(String sql) throws SQLException {
        try (ResultSet rows = statement.executeQuery(sql)) {
            while (rows.next()) {
                settings.put(rows.getString(1), rows.getString(2));
            }
        }
    }

    /** A setting that the server does not have is in order. */
    private void refuseIf(String name, Predicate<String> isWrong, String advice) throws SQLException {
        String value = settings.get(name);
        if (value != null && isWrong.test(value)) {
            throw new SQLException(resource + ": " + name + " is " + value + ": " + advice);
        }
    }
}
