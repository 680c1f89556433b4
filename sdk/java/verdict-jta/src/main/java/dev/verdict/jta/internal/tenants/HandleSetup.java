package dev.verdict.jta.internal.tenants;

import dev.verdict.jta.internal.SettingNames;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.util.ArrayList;
import java.util.List;
import java.util.regex.Pattern;

/**
 * The settings that have been made on a connection since the pool handed it out. A wrapper around the pool chooses a
 * tenant that way. The starter reads them as a client info, because that call passes through all wrappers.
 */
public final class HandleSetup {
    public static final String CLIENT_INFO = "dev.verdict.setup";
    /** This one only forgets them. */
    public static final String CLEAR = "dev.verdict.clear";

    private static final int MAX_PARTS = 100;
    private static final Pattern SETTING =
            Pattern.compile("(?i)\\s*+(?:USE|SET|ALTER\\s++SESSION|SELECT\\s++(?:pg_catalog\\.)?set_config)\\b");

    /** {@code call} is null for a setting. Otherwise the text counts only if that statement's routines make one. */
    private record Part(String call, String text) {
    }

    private final List<Part> parts = new ArrayList<>();

    public static boolean isSetting(String sql) {
        return SETTING.matcher(sql).lookingAt();
    }

    public static boolean mayCount(String sql) {
        return isSetting(sql) || SettingNames.isCall(sql);
    }

    /** The value is a statement that {@link #mayCount}, one of its parameters, or without a statement a schema. */
    public synchronized void add(String sql, Object value) {
        if (parts.size() < MAX_PARTS) {
            parts.add(new Part(sql == null || isSetting(sql) ? null : sql, String.valueOf(value)));
        }
    }

    public synchronized void clear() {
        parts.clear();
    }

    /** The resource and a colon, then the settings. It forgets them. */
    public String take(WatchedSession session) throws SQLException {
        List<Part> taken;
        synchronized (this) {
            taken = List.copyOf(parts);
            clear();
        }
        StringBuilder all = new StringBuilder(session.resourceName() + ":");
        for (Part each : taken) {
            if (each.call == null || mayChange(session, each.call)) {
                all.append(' ').append(each.text);
            }
        }
        return all.toString();
    }

    private static boolean mayChange(WatchedSession session, String call) throws SQLException {
        try {
            return !session.findChanges(call).isEmpty();
        } catch (SQLFeatureNotSupportedException hiddenCatalog) {
            return true;
        }
    }
}
