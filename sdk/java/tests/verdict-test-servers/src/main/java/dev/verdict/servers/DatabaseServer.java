package dev.verdict.servers;

import com.mysql.cj.jdbc.MysqlXADataSource;
import dev.verdict.testing.TestCluster;
import java.io.IOException;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import javax.sql.XADataSource;
import org.mariadb.jdbc.MariaDbDataSource;
import org.postgresql.xa.PGXADataSource;

/**
 * A database from verdict-test-server, with the table {@code account (id, balance)}: the accounts 1 to 100, each with a
 * balance of 100. It ends with this JVM, even if that is killed. Settings have the form {@code name=value}.
 */
public final class DatabaseServer implements AutoCloseable {
    private final String kind;
    private final Process process;
    private final String dsn;

    private DatabaseServer(String kind, String option, String... settings) throws IOException, SQLException {
        this.kind = kind;
        String program = Path.of(TestCluster.binary()).resolveSibling("verdict-test-server").toString();
        ProcessBuilder command = new ProcessBuilder(program, kind, option);
        command.command().addAll(List.of(settings));
        try {
            process = command.redirectError(ProcessBuilder.Redirect.INHERIT).start();
        } catch (IOException error) {
            throw new IOException(error.getMessage() + ": run `cargo build -p verdict-testkit`", error);
        }
        dsn = process.inputReader().readLine();
        if (dsn == null) {
            throw new IOException(command.command() + " has failed, and has printed why");
        }
        sql("CREATE TABLE account (id int PRIMARY KEY, balance bigint NOT NULL CHECK (balance >= 0))");
        sql("INSERT INTO account VALUES " + Stream.iterate(1, id -> id + 1).limit(100).map(id -> "(" + id + ", 100)")
                .collect(Collectors.joining(", ")));
    }

    private DatabaseServer(DatabaseServer server, String database) {
        kind = server.kind;
        process = server.process;
        dsn = server.dsn.replaceFirst("(:\\d+)/\\w*", "$1/" + database);
    }

    /** Adds an empty database. Closing the result stops the whole server. */
    public DatabaseServer createDatabase(String name) throws SQLException {
        sql("CREATE DATABASE " + name);
        return new DatabaseServer(this, name);
    }

    public static DatabaseServer postgres(String... settings) throws IOException, SQLException {
        return new DatabaseServer("postgres", "shared_buffers=16MB", settings);
    }

    public static DatabaseServer mariaDb(String... settings) throws IOException, SQLException {
        return new DatabaseServer("mariadb", "--database=shop", settings);
    }

    /** Oracle's server, with Oracle's driver. */
    public static DatabaseServer mysql() throws IOException, SQLException {
        return new DatabaseServer("mysql", "--database=shop");
    }

    /** Kills the server, and returns when it has started again. */
    public void crash() throws IOException, InterruptedException {
        if (new ProcessBuilder("kill", "-s", "USR1", Long.toString(process.pid())).start().waitFor() != 0
                || process.inputReader().readLine() == null) {
            throw new IOException(kind + " has not started again");
        }
    }

    public boolean isPostgres() {
        return kind.equals("postgres");
    }

    /** The connection string for the nodes of a cluster. */
    public String dsn() {
        return dsn;
    }

    public int port() {
        return URI.create(dsn).getPort();
    }

    /** With the user. */
    public String jdbcUrl() {
        URI uri = URI.create(dsn);
        String withoutTls = switch (kind) {
            case "mysql" -> "&sslMode=DISABLED";
            case "mariadb" -> "&sslMode=disable";
            default -> "";
        };
        return "jdbc:" + (isPostgres() ? "postgresql" : kind) + "://" + uri.getHost() + ":" + port() + uri.getPath()
                + "?user=" + uri.getUserInfo() + withoutTls;
    }

    public XADataSource xaDataSource() throws SQLException {
        if (isPostgres()) {
            PGXADataSource source = new PGXADataSource();
            source.setUrl(jdbcUrl());
            return source;
        }
        if (kind.equals("mysql")) {
            MysqlXADataSource source = new MysqlXADataSource();
            source.setUrl(jdbcUrl());
            return source;
        }
        return new MariaDbDataSource(jdbcUrl());
    }

    /** The lines with which a node knows this database as a resource. */
    public String nodeConfig(String resource) throws IOException {
        Path file = Files.writeString(Files.createTempFile("verdict-dsn-", ""), dsn);
        file.toFile().deleteOnExit();
        return "resources." + resource + " = \"" + URI.create(dsn).getScheme() + "\"\ndatabases." + resource
                + " = { dsn_file = \"" + file + "\", connections = 2 }\n";
    }

    /** Returns the first column of all rows, if there are any. */
    public List<String> sql(String text) throws SQLException {
        List<String> values = new ArrayList<>();
        try (Connection connection = DriverManager.getConnection(jdbcUrl());
                Statement statement = connection.createStatement()) {
            if (statement.execute(text)) {
                for (ResultSet rows = statement.getResultSet(); rows.next();) {
                    values.add(rows.getString(1));
                }
            }
        }
        return values;
    }

    public int countPrepared() throws SQLException {
        return sql(isPostgres() ? "SELECT gid FROM pg_prepared_xacts" : "XA RECOVER").size();
    }

    public long balance(int account) throws SQLException {
        return Long.parseLong(sql("SELECT balance FROM account WHERE id = " + account).get(0));
    }

    public boolean isUnlocked(int account) throws SQLException {
        return !sql("SELECT 1 FROM account WHERE id = " + account + " FOR UPDATE SKIP LOCKED").isEmpty();
    }

    @Override
    public void close() throws IOException {
        process.getOutputStream().close();
        process.onExit().join();
    }
}
