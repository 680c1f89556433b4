package dev.verdict.jta.internal.tenants;

import dev.verdict.jta.internal.SettingNames;
import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.Set;

/** Tells the {@link SettingsSwitch} when a handle, or one of its statements, depends on settings or changes them. */
public final class SwitchedHandle {
    private static final Set<String> NEED_SETTINGS = Set.of("createStatement", "prepareCall", "prepareStatement",
            "getCatalog", "getSchema", "setSavepoint", "next", "unwrap");

    private final SettingsSwitch settings;
    private final Object user;
    private final SettingNames names = new SettingNames();

    public SwitchedHandle(SettingsSwitch settings, boolean isApplicationsOwn) {
        this.settings = settings;
        user = isApplicationsOwn ? this : SettingsSwitch.TRANSACTION;
    }

    public void beforeCall(Connection pooled, Method method, Object[] arguments) throws SQLException {
        Set<String> changing = names.notice(pooled, method, arguments);
        if (SettingNames.takesEffect(method) || NEED_SETTINGS.contains(method.getName())
                || method.getDeclaringClass() == DatabaseMetaData.class && method.getReturnType() == ResultSet.class) {
            settings.select(user);
            settings.expectChange(changing);
        }
        if (method.getName().startsWith("execute")) {
            settings.expectStatement(names);
        }
    }

    public void noticeRollbackToSavepoint() {
        settings.noticeRollbackToSavepoint(user);
    }

    public void close() {
        try {
            settings.remove(this);
        } catch (SQLException failedTransaction) {
            // The next statement tries again, and reports the error.
        }
    }
}
