package dev.verdict.differential;

import com.mysql.cj.jdbc.MysqlXADataSource;
import com.zaxxer.hikari.HikariDataSource;
import dev.verdict.jta.VerdictDataSource;
import dev.verdict.jta.VerdictTransactionManager;
import jakarta.transaction.TransactionManager;
import java.net.URI;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.HashMap;
import java.util.Map;
import javax.sql.DataSource;
import javax.sql.XADataSource;
import org.mariadb.jdbc.MariaDbDataSource;
import org.postgresql.xa.PGXADataSource;

/** A pool of one connection for each setup, so that the next user gets the connection of the transaction. */
final class Pools {
    /** {@code resource} is null for Hikari. */
    private record Key(String url, String resource, Integer isolation, boolean guard) {
    }

    final VerdictTransactionManager manager;
    /** The manager that the application calls. */
    final TransactionManager called;
    private final Map<Key, DataSource> pools = new HashMap<>();
    private final Map<String, Connection> outside = new HashMap<>();

    Pools(VerdictTransactionManager manager, TransactionManager called) {
        this.manager = manager;
        this.called = called;
    }

    DataSource hikari(Request request) throws SQLException {
        return find(new Key(jdbcUrl(request), null, request.setup().isolationBy("pool"), false));
    }

    DataSource verdict(Request request) throws SQLException {
        return find(new Key(jdbcUrl(request), request.database().resource(), request.setup().isolationBy("pool"),
                request.setup().guard()));
    }

    DataSource second(Request.Second second) throws SQLException {
        // The harness has to see the text of each COMMIT.
        return find(new Key(jdbcUrl("postgres", second.url()) + "&prepareThreshold=0", second.resource(), null, false));
    }

    Connection outside(Request request) throws SQLException {
        String url = jdbcUrl(request);
        if (!outside.containsKey(url)) {
            outside.put(url, DriverManager.getConnection(url));
        }
        return outside.get(url);
    }

    private DataSource find(Key key) throws SQLException {
        if (!pools.containsKey(key)) {
            pools.put(key, key.resource() == null ? openHikari(key) : openVerdict(key));
        }
        return pools.get(key);
    }

    private static DataSource openHikari(Key key) {
        HikariDataSource pool = new HikariDataSource();
        pool.setJdbcUrl(key.url());
        pool.setMaximumPoolSize(1);
        if (key.isolation() != null) {
            pool.setTransactionIsolation(key.isolation().toString());
        }
        return pool;
    }

    private DataSource openVerdict(Key key) throws SQLException {
        VerdictDataSource.Builder pool = VerdictDataSource.builder(manager, key.resource(), openDriver(key.url()));
        if (key.isolation() != null) {
            pool.isolation(key.isolation());
        }
        return pool.maxSize(1).guardCommit(key.guard()).build();
    }

    private static XADataSource openDriver(String url) throws SQLException {
        if (url.startsWith("jdbc:mariadb:")) {
            return new MariaDbDataSource(url);
        }
        if (url.startsWith("jdbc:mysql:")) {
            MysqlXADataSource mysql = new MysqlXADataSource();
            mysql.setUrl(url);
            return mysql;
        }
        PGXADataSource postgres = new PGXADataSource();
        postgres.setUrl(url);
        return postgres;
    }

    private static String jdbcUrl(Request request) {
        return jdbcUrl(request.database().kind(), request.database().url());
    }

    private static String jdbcUrl(String kind, String url) {
        URI parts = URI.create(url);
        String rest = "://" + parts.getHost() + ":" + parts.getPort() + parts.getPath() + "?user="
                + parts.getUserInfo().replace(":", "&password=");
        return switch (kind) {
            case "postgres" -> "jdbc:postgresql" + rest + "&sslmode=disable";
            case "mysql" -> "jdbc:mysql" + rest + "&sslMode=DISABLED&allowPublicKeyRetrieval=true";
            default -> "jdbc:mariadb" + rest;
        };
    }
}
