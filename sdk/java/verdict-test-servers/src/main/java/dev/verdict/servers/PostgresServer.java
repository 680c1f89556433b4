package dev.verdict.servers;

import java.io.File;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.stream.Stream;
import javax.sql.XADataSource;
import org.postgresql.xa.PGXADataSource;

/** PostgreSQL from PATH, or Debian's newest. If root starts it, it runs as {@code postgres}. */
public final class PostgresServer extends DatabaseServer {
    private static final boolean IS_ROOT = System.getProperty("user.name").equals("root");

    private final Path programs = Path.of(findProgram("initdb", debianFolders())).getParent();
    private final List<String> settings;

    private PostgresServer(List<String> settings) throws IOException {
        this.settings = settings;
    }

    /** Settings have the form {@code name=value}. */
    public static PostgresServer launch(String... settings) throws Exception {
        PostgresServer server = new PostgresServer(List.of(settings));
        if (IS_ROOT) {
            Files.setOwner(server.folder,
                    server.folder.getFileSystem().getUserPrincipalLookupService().lookupPrincipalByName("postgres"));
        }
        server.run(server.asOwner("initdb", "-D", "data", "-U", "postgres", "-A", "trust", "--no-sync", "--locale=C",
                "-E", "UTF8"));
        server.start();
        server.createAccounts();
        return server;
    }

    private static List<Path> debianFolders() {
        File[] versions = Objects.requireNonNullElse(new File("/usr/lib/postgresql").listFiles(), new File[0]);
        return Stream.of(versions).sorted(Comparator.reverseOrder()).map(each -> each.toPath().resolve("bin")).toList();
    }

    private List<String> asOwner(String program, String... arguments) {
        List<String> command = new ArrayList<>();
        if (IS_ROOT) {
            command.addAll(List.of("setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups"));
        }
        command.add(programs.resolve(program).toString());
        command.addAll(List.of(arguments));
        return command;
    }

    @Override
    protected List<String> command() {
        List<String> command = asOwner("postgres", "-D", "data", "--port=" + port(), "--listen_addresses=127.0.0.1",
                "--unix_socket_directories=", "--max_prepared_transactions=100", "--shared_buffers=16MB");
        settings.forEach(setting -> command.add("--" + setting));
        return command;
    }

    @Override
    protected String killSignal() {
        return "QUIT";
    }

    @Override
    protected void probe() throws SQLException {
        sql("SELECT 1");
    }

    @Override
    public String jdbcUrl() {
        return "jdbc:postgresql://127.0.0.1:" + port() + "/postgres?user=postgres";
    }

    @Override
    public String dsn() {
        return "postgres://postgres@127.0.0.1:" + port() + "/postgres";
    }

    @Override
    public String driver() {
        return "postgres";
    }

    @Override
    public XADataSource xaDataSource() {
        PGXADataSource source = new PGXADataSource();
        source.setUrl(jdbcUrl());
        return source;
    }

    @Override
    public int countPrepared() throws SQLException {
        return sql("SELECT gid FROM pg_prepared_xacts").size();
    }
}
