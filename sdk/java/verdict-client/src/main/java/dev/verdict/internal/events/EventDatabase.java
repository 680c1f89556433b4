package dev.verdict.internal.events;

import dev.verdict.internal.db.Statements;
import java.nio.charset.StandardCharsets;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Objects;
import java.util.Optional;

/** The application's connection, with what differs between the databases of an outbox or inbox. */
public final class EventDatabase extends Statements {
    private static final int MAX_MYSQL_NAME = 255;
    private static final int DUPLICATE_ENTRY = 1062;

    public final boolean isPostgres;

    public EventDatabase(Connection connection) throws SQLException {
        super(connection);
        isPostgres = switch (productName()) {
            case "PostgreSQL" -> true;
            case "MariaDB", "MySQL" -> false;
            default -> throw new SQLException("events need PostgreSQL, MariaDB or MySQL, not " + productName());
        };
    }

    /** Outside of strict mode, MariaDB and MySQL cut a long text without an error. */
    public String checkName(String what, String name) {
        checkUnicode(what, name);
        if (!isPostgres && name.codePointCount(0, name.length()) > MAX_MYSQL_NAME) {
            throw new IllegalArgumentException(what + " has more than " + MAX_MYSQL_NAME + " characters");
        }
        return name;
    }

    /** Drivers would store a question mark. */
    public static String checkUnicode(String what, String text) {
        if (!StandardCharsets.UTF_8.newEncoder().canEncode(Objects.requireNonNull(text, what))) {
            throw new IllegalArgumentException(what + " has half of a surrogate pair");
        }
        return text;
    }

    /** Returns false if the row exists. The transaction can go on. */
    public boolean insertNew(String sql, Object... values) throws SQLException {
        try {
            // INSERT IGNORE would hide other errors too.
            return execute(isPostgres ? sql + " ON CONFLICT DO NOTHING" : sql, values) == 1;
        } catch (SQLException e) {
            if (e.getErrorCode() != DUPLICATE_ENTRY) {
                throw e;
            }
            return false;
        }
    }

    public <T> Optional<T> find(String sql, RowReader<T> reader, Object... values) throws SQLException {
        return query(sql, reader, values).stream().findFirst();
    }

    /** 0 for NULL, and without a row. */
    public long number(String sql, Object... values) throws SQLException {
        return find(sql, row -> row.getLong(1), values).orElse(0L);
    }
}
