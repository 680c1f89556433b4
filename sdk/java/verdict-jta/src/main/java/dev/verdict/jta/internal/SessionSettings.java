package dev.verdict.jta.internal;

import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.util.ArrayList;
import java.util.List;

/** Reads and writes the settings that {@link SettingNames} finds. Null stands for the value in a new session. */
public interface SessionSettings {
    /** Whether the database has such a setting. Call it before the setting's first change. */
    boolean watch(String name) throws SQLException;

    Object read(String name) throws SQLException;

    void write(String name, Object value) throws SQLException;

    /** For values that have been read. Only PostgreSQL has local ones, which end with the transaction. */
    static SessionSettings of(Connection connection, boolean isLocal) throws SQLException {
        return switch (connection.getMetaData().getDatabaseProductName()) {
            case "PostgreSQL" -> new Postgres(connection, isLocal);
            case "MariaDB", "MySQL" -> new Mysql(connection, null);
            default -> new Standard(connection);
        };
    }

    private static Object run(Connection connection, String sql, Object... values) throws SQLException {
        try (PreparedStatement statement = connection.prepareStatement(sql)) {
            for (int index = 0; index < values.length; index++) {
                statement.setObject(index + 1, values[index]);
            }
            try (ResultSet row = statement.execute() ? statement.getResultSet() : null) {
                return row != null && row.next() ? row.getObject(1) : null;
            }
        }
    }

    /** The search path, the role, and the application's own parameters, as for row-level security. */
    record Postgres(Connection connection, boolean isLocal) implements SessionSettings {
        @Override
        public boolean watch(String name) {
            return !name.startsWith("@");
        }

        @Override
        public Object read(String name) throws SQLException {
            return run(connection, "SELECT current_setting(?, true)", name);
        }

        @Override
        public void write(String name, Object value) throws SQLException {
            if (!isLocal && name.equals(SettingNames.SCHEMA)) {
                // The pool undoes this call, and with it the statement.
                connection.setSchema(null);
            }
            run(connection, "SELECT set_config(?, ?, " + isLocal + ")", name, value);
        }
    }

    /** The database and user variables. */
    record Mysql(Connection connection, String firstDatabase) implements SessionSettings {
        /** Any insert can change it. */
        public static final String LAST_ID = "last_insert_id";

        private record Text(String value, String charset, String collation) {
        }

        @Override
        public boolean watch(String name) {
            return name.startsWith("@") || name.equals(SettingNames.SCHEMA);
        }

        /** @throws SQLFeatureNotSupportedException in MySQL */
        public List<String> listVariables() throws SQLException {
            if (!connection.getMetaData().getDatabaseProductName().equals("MariaDB")
                    && !connection.getMetaData().getDatabaseProductVersion().contains("MariaDB")) {
                throw new SQLFeatureNotSupportedException("cannot tell which user variables a routine has set, "
                        + "because its text is hidden: grant SHOW_ROUTINE, and restart the application");
            }
            List<String> names = new ArrayList<>();
            try (PreparedStatement statement =
                    connection.prepareStatement("SELECT variable_name FROM information_schema.user_variables")) {
                for (ResultSet rows = statement.executeQuery(); rows.next();) {
                    SettingNames.find("@" + rows.getString(1)).stream().filter(name -> name.startsWith("@"))
                            .forEach(names::add);
                }
            }
            return names;
        }

        /** MySQL's driver does not notice USE. */
        @Override
        public Object read(String name) throws SQLException {
            if (!name.startsWith("@")) {
                return run(connection, name.equals(LAST_ID) ? "SELECT last_insert_id()" : "SELECT database()");
            }
            try (PreparedStatement statement = connection.prepareStatement(
                    "SELECT %1$s, charset(%1$s), collation(%1$s)".formatted(name));
                    ResultSet row = statement.executeQuery()) {
                row.next();
                return row.getObject(1) instanceof String text ? new Text(text, row.getString(2), row.getString(3))
                        : row.getObject(1);
            }
        }

        @Override
        public void write(String name, Object value) throws SQLException {
            if (name.equals(LAST_ID)) {
                // A new user keeps the last one's, as it may in any pool.
                run(connection, "SELECT last_insert_id(coalesce(?, last_insert_id()))", value);
            } else if (value instanceof Text text) {
                run(connection, "SET %s = convert(? USING %s) COLLATE `%s`"
                        .formatted(name, text.charset, text.collation), text.value);
            } else if (name.startsWith("@")) {
                run(connection, "SET " + name + " = ?", value);
            } else {
                connection.setCatalog(value == null ? firstDatabase : (String) value);
            }
        }
    }

    /** Only the schema. */
    final class Standard implements SessionSettings {
        private final Connection connection;
        private String firstSchema;

        public Standard(Connection connection) {
            this.connection = connection;
        }

        @Override
        public boolean watch(String name) throws SQLException {
            if (!name.equals(SettingNames.SCHEMA)) {
                return false;
            }
            firstSchema = firstSchema == null ? connection.getSchema() : firstSchema;
            return true;
        }

        @Override
        public Object read(String name) throws SQLException {
            return connection.getSchema();
        }

        @Override
        public void write(String name, Object value) throws SQLException {
            connection.setSchema(value == null ? firstSchema : (String) value);
        }
    }
}
