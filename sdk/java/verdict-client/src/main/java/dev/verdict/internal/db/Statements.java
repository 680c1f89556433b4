package dev.verdict.internal.db;

import com.google.protobuf.ByteString;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;

/** Runs statements on a connection. */
public class Statements {
    public interface RowReader<T> {
        T read(ResultSet row) throws SQLException;
    }

    public final Connection connection;

    public Statements(Connection connection) {
        this.connection = connection;
    }

    public String productName() throws SQLException {
        return connection.getMetaData().getDatabaseProductName();
    }

    /** Returns the number of changed rows. */
    public int execute(String sql, Object... values) throws SQLException {
        try (PreparedStatement statement = connection.prepareStatement(sql)) {
            bind(statement, values).execute();
            return statement.getUpdateCount();
        }
    }

    public <T> List<T> query(String sql, RowReader<T> reader, Object... values) throws SQLException {
        try (PreparedStatement statement = connection.prepareStatement(sql);
                ResultSet rows = bind(statement, values).executeQuery()) {
            List<T> found = new ArrayList<>();
            while (rows.next()) {
                found.add(reader.read(rows));
            }
            return found;
        }
    }

    static PreparedStatement bind(PreparedStatement statement, Object... values) throws SQLException {
        for (int i = 0; i < values.length; i++) {
            statement.setObject(i + 1, values[i] instanceof ByteString bytes ? bytes.toByteArray() : values[i]);
        }
        return statement;
    }
}
