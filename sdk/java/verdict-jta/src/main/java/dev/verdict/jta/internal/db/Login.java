package dev.verdict.jta.internal.db;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.Objects;
import java.util.StringJoiner;
import javax.sql.XADataSource;

/** How a pool connects. A value is null if the driver has no getter for it. */
public record Login(String url, String user, String password) {
    /** How MariaDB's driver shows a secret, such as the password of a key store. */
    private static final String MASKED = "=***";

    public static Login read(XADataSource source, Connection connection) throws SQLException {
        Object mariaDb = call(call(connection, "getContext"), "getConf");
        Object user = mariaDb == null ? call(source, "getUser") : call(mariaDb, "user");
        Object password = mariaDb == null ? call(source, "getPassword") : call(mariaDb, "password");
        return new Login(cleanUrl(connection.getMetaData().getURL(), mariaDb), Objects.toString(user, null),
                Objects.toString(password, null));
    }

    /** A user in the URL would override the one that the caller gives to the driver. */
    private static String cleanUrl(String url, Object mariaDb) {
        if (url == null || !url.contains("?")) {
            return url;
        }
        String[] parts = url.split("\\?", 2);
        StringJoiner clean = new StringJoiner("&", parts[0] + "?", "").setEmptyValue(parts[0]);
        for (String option : parts[1].split("&")) {
            String name = option.split("=", 2)[0];
            if (!name.equals("user") && !name.equals("password")) {
                clean.add(option.equals(name + MASKED) ? name + "=" + call(mariaDb, name) : option);
            }
        }
        return clean.toString();
    }

    private static Object call(Object target, String getter) {
        try {
            return target == null ? null : target.getClass().getMethod(getter).invoke(target);
        } catch (ReflectiveOperationException missing) {
            return null;
        }
    }

    /** Without the secrets. */
    @Override
    public String toString() {
        return "Login[user=" + user + "]";
    }
}
