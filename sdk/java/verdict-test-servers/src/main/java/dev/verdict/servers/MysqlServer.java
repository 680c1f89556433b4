package dev.verdict.servers;

import com.mysql.cj.jdbc.MysqlXADataSource;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.stream.Stream;
import javax.sql.XADataSource;
import org.mariadb.jdbc.MariaDbDataSource;

/** MariaDB or Oracle's MySQL, each with its own driver, and the database {@code shop}. */
public final class MysqlServer extends DatabaseServer {
    /** Null for MariaDB. */
    private final Path oracle;
    private final String program;

    private MysqlServer(Path oracle) throws IOException {
        this.oracle = oracle;
        program = oracle == null ? findProgram("mariadbd", List.of(Path.of("/usr/sbin"))) : oracle.toString();
    }

    public static MysqlServer launchMariaDb() throws Exception {
        MysqlServer server = new MysqlServer(null);
        return server.install("mariadb-install-db", "--skip-test-db", "--auth-root-authentication-method=normal");
    }

    /** The server is VERDICT_TEST_MYSQLD, or the one that {@code .ci/setup conda} installs. */
    public static MysqlServer launchMysql() throws Exception {
        MysqlServer server = new MysqlServer(findMysql());
        return server.install(server.program, "--initialize-insecure");
    }

    private static Path findMysql() throws IOException {
        String configured = System.getenv("VERDICT_TEST_MYSQLD");
        if (configured != null) {
            return Path.of(configured);
        }
        return Stream.iterate(Path.of("").toAbsolutePath(), Objects::nonNull, Path::getParent)
                .map(each -> each.resolve("target/servers/mysql/bin/mysqld")).filter(Files::isExecutable).findFirst()
                .orElseThrow(() -> new IOException("no mysqld: run .ci/setup conda, or set VERDICT_TEST_MYSQLD"));
    }

    private MysqlServer install(String installer, String... options) throws Exception {
        run(withCommonOptions(installer, options));
        start();
        sql(url(""), "CREATE DATABASE shop");
        createAccounts();
        return this;
    }

    private List<String> withCommonOptions(String executable, String... options) {
        List<String> command = new ArrayList<>(List.of(executable, "--no-defaults", "--datadir=" + folder + "/data",
                "--tmpdir=" + folder, "--user=" + System.getProperty("user.name"),
                oracle == null ? "--innodb-log-file-size=8M" : "--innodb-redo-log-capacity=8M"));
        command.addAll(List.of(options));
        return command;
    }

    @Override
    protected List<String> command() {
        return withCommonOptions(program, "--bind-address=127.0.0.1", "--port=" + port(), "--socket=",
                "--loose-mysqlx=OFF", "--performance-schema=OFF");
    }

    @Override
    protected void probe() throws SQLException {
        sql(url(""), "SELECT 1");
    }

    private String url(String database) {
        String address = "://127.0.0.1:" + port() + "/" + database + "?user=root";
        return oracle == null ? "jdbc:mariadb" + address : "jdbc:mysql" + address + "&sslMode=DISABLED";
    }

    @Override
    public String jdbcUrl() {
        return url("shop");
    }

    @Override
    public String dsn() {
        return "mysql://root@127.0.0.1:" + port() + "/shop";
    }

    @Override
    public String driver() {
        return "mysql";
    }

    @Override
    public XADataSource xaDataSource() throws SQLException {
        if (oracle == null) {
            return new MariaDbDataSource(jdbcUrl());
        }
        MysqlXADataSource source = new MysqlXADataSource();
        source.setUrl(jdbcUrl());
        return source;
    }

    @Override
    public int countPrepared() throws SQLException {
        return sql("XA RECOVER").size();
    }
}
