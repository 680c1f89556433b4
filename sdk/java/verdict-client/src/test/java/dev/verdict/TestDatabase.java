package dev.verdict;

import dev.verdict.testing.TestCluster;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.attribute.PosixFilePermissions;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.UUID;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.mariadb.jdbc.MariaDbDataSource;
import org.postgresql.ds.PGSimpleDataSource;

/** A PostgreSQL or MariaDB server on 127.0.0.1. */
final class TestDatabase {
    final boolean isPostgres;
    final int port = TestCluster.freePort();
    private final Path log;
    private final Process process;

    TestDatabase(boolean isPostgres, Path folder) throws Exception {
        this.isPostgres = isPostgres;
        log = folder.resolve("log");
        String data = folder.resolve("data").toString();
        String user = System.getProperty("user.name");
        if (isPostgres) {
            // PostgreSQL refuses to run as root.
            Files.setPosixFilePermissions(folder, PosixFilePermissions.fromString("rwxrwxrwx"));
            List<String> as = user.equals("root")
                    ? List.of("setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups") : List.of();
            await(start(as, postgresProgram("initdb"), "-D", data, "-U", "postgres", "-A", "trust", "--no-sync"));
            process = start(as, postgresProgram("postgres"), "-D", data, "-h", "127.0.0.1", "-p", "" + port, "-k", "");
        } else {
            String[] options = {"--no-defaults", "--datadir=" + data, "--tmpdir=" + folder, "--user=" + user,
                "--innodb-log-file-size=8M"};
            await(start(join("mariadb-install-db", options), "--skip-test-db",
                    "--auth-root-authentication-method=normal"));
            String server = Files.exists(Path.of("/usr/sbin/mariadbd")) ? "/usr/sbin/mariadbd" : "mariadbd";
            process = start(join(server, options), "--bind-address=127.0.0.1", "--port=" + port, "--socket=");
        }
        Runtime.getRuntime().addShutdownHook(new Thread(process::destroyForcibly));
        Support.awaitEquals("up", () -> {
            try {
                return run(source(url("")), "SELECT 'up'");
            } catch (SQLException e) {
                return e + "\n" + Files.readString(log);
            }
        });
    }

    static String postgresProgram(String name) throws IOException {
        Path versions = Path.of("/usr/lib/postgresql");
        if (!Files.isDirectory(versions)) {
            return name;
        }
        try (Stream<Path> found = Files.list(versions)) {
            return found.map(version -> version.resolve("bin").resolve(name)).filter(Files::exists)
                    .max(Comparator.naturalOrder()).map(Path::toString).orElse(name);
        }
    }

    private static List<String> join(String first, String... rest) {
        return Stream.concat(Stream.of(first), Stream.of(rest)).toList();
    }

    private Process start(List<String> first, String... rest) throws IOException {
        List<String> command = new ArrayList<>(first);
        command.addAll(List.of(rest));
        return new ProcessBuilder(command).directory(log.getParent().toFile())
                .redirectErrorStream(true).redirectOutput(log.toFile()).start();
    }

    private void await(Process setup) throws Exception {
        if (setup.waitFor() != 0) {
            throw new IllegalStateException(Files.readString(log));
        }
    }

    /** The URL of a schema. It ends with the name. */
    String url(String schema) {
        return isPostgres
                ? "jdbc:postgresql://127.0.0.1:" + port + "/postgres?user=postgres&currentSchema=" + schema
                : "jdbc:mariadb://127.0.0.1:" + port + "/?user=root&database=" + schema;
    }

    static DataSource source(String url) throws SQLException {
        if (url.startsWith("jdbc:mariadb")) {
            return new MariaDbDataSource(url);
        }
        PGSimpleDataSource source = new PGSimpleDataSource();
        source.setUrl(url);
        return source;
    }

    /** Makes a schema with the table of {@link Work}. */
    DataSource newSchema() throws SQLException {
        return Work.openSchema(url(""), "s" + UUID.randomUUID().toString().replace("-", ""));
    }

    /** Returns the first column of all rows, with spaces between them. */
    static String run(DataSource source, String sql) throws SQLException {
        List<String> values = new ArrayList<>();
        try (Connection db = source.getConnection(); Statement statement = db.createStatement()) {
            if (statement.execute(sql)) {
                for (ResultSet rows = statement.getResultSet(); rows.next(); ) {
                    values.add(rows.getString(1));
                }
            }
        }
        return String.join(" ", values);
    }

    void stop() throws InterruptedException {
        process.destroy();
        process.waitFor();
    }
}
