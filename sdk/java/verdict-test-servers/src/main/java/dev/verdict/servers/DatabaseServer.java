package dev.verdict.servers;

import java.io.IOException;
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

/** A database with the table {@code account (id, balance)}. */
public abstract class DatabaseServer extends ServerProcess {
    protected DatabaseServer() throws IOException {
    }

    /** With the user. */
    public abstract String jdbcUrl();

    /** The connection string for the nodes of a cluster. */
    public abstract String dsn();

    /** The value for {@code [resources]} in the configuration of a node. */
    public abstract String driver();

    public abstract XADataSource xaDataSource() throws SQLException;

    public abstract int countPrepared() throws SQLException;

    /** The lines with which a node knows this database as a resource. */
    public final String nodeConfig(String resource) throws IOException {
        Path file = Files.writeString(Files.createTempFile(folder, "dsn", ""), dsn());
        return "resources." + resource + " = \"" + driver() + "\"\ndatabases." + resource + " = { dsn_file = \"" + file
                + "\", connections = 2 }\n";
    }

    /** Returns the first column of all rows, if there are any. */
    public final List<String> sql(String text) throws SQLException {
        return sql(jdbcUrl(), text);
    }

    protected static List<String> sql(String url, String text) throws SQLException {
        List<String> values = new ArrayList<>();
        try (Connection connection = DriverManager.getConnection(url);
                Statement statement = connection.createStatement()) {
            if (statement.execute(text)) {
                for (ResultSet rows = statement.getResultSet(); rows.next();) {
                    values.add(rows.getString(1));
                }
            }
        }
        return values;
    }

    /** Makes the accounts 1 to 100, each with a balance of 100. */
    protected final void createAccounts() throws SQLException {
        sql("CREATE TABLE account (id int PRIMARY KEY, balance bigint NOT NULL CHECK (balance >= 0))");
        sql("INSERT INTO account VALUES " + Stream.iterate(1, id -> id + 1).limit(100).map(id -> "(" + id + ", 100)")
                .collect(Collectors.joining(", ")));
    }

    public final long balance(int account) throws SQLException {
        return Long.parseLong(sql("SELECT balance FROM account WHERE id = " + account).get(0));
    }

    public final boolean isUnlocked(int account) throws SQLException {
        return !sql("SELECT 1 FROM account WHERE id = " + account + " FOR UPDATE SKIP LOCKED").isEmpty();
    }
}
