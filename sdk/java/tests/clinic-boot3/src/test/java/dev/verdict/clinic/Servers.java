package dev.verdict.clinic;

import dev.verdict.servers.DatabaseServer;
import java.io.IOException;
import java.sql.SQLException;
import java.util.HashMap;
import java.util.Map;

/** The database servers of all tests. They end with this JVM. */
public final class Servers {
    private static final Map<String, DatabaseServer> BY_KIND = new HashMap<>();

    private Servers() {
    }

    /** Makes an empty database. MariaDB's user {@code app} cannot run DDL, unlike {@code migrator}. */
    public static DatabaseServer createDatabase(String kind, String name) throws IOException, SQLException {
        if (!BY_KIND.containsKey(kind)) {
            BY_KIND.put(kind, kind.equals("postgres") ? startPostgres() : startMariaDb());
        }
        return BY_KIND.get(kind).createDatabase(name);
    }

    private static DatabaseServer startPostgres() throws IOException, SQLException {
        DatabaseServer server = DatabaseServer.postgres();
        server.sql("CREATE USER migrator SUPERUSER; CREATE USER app IN ROLE pg_read_all_data, pg_write_all_data");
        return server;
    }

    private static DatabaseServer startMariaDb() throws IOException, SQLException {
        DatabaseServer server = DatabaseServer.mariaDb();
        server.sql("GRANT ALL ON *.* TO migrator@'127.0.0.1' IDENTIFIED BY 'migrator-secret'");
        server.sql("GRANT SELECT, INSERT, UPDATE, DELETE ON *.* TO app@'127.0.0.1' IDENTIFIED BY 'app-secret'");
        return server;
    }

    static String urlWithoutUser(DatabaseServer database) {
        return database.jdbcUrl().replaceFirst("\\?.*", "");
    }
}
