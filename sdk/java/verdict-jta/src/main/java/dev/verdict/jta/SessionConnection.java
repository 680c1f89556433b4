package dev.verdict.jta;

import dev.verdict.jta.internal.Proxies;
import dev.verdict.jta.internal.SettingNames;
import dev.verdict.jta.internal.db.Effects;
import dev.verdict.jta.internal.db.TextKind;
import dev.verdict.jta.internal.tenants.HandleSetup;
import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.ResultSet;
import java.sql.Statement;
import java.util.Arrays;
import java.util.Set;
import java.util.concurrent.atomic.AtomicReference;
import java.util.stream.Collectors;

/**
 * The connection that the pool sees. It passes each statement through its session, which starts the branch with the
 * first one: until then the application can set the isolation level and the read-only flag.
 */
final class SessionConnection {
    /** A key for {@code getClientInfo}, which passes through the pool. See {@link DatabaseSession#isLocal}. */
    static final String MAKE_LOCAL = "dev.verdict.local";
    /** Another such key, for the inbox. See {@link DatabaseSession#flushEntities}. */
    static final String FLUSH = "dev.verdict.flush";
    /** The pool also resets a connection that it is about to drop, and would log each failure. */
    private static final Set<String> RESET_CALLS =
            Set.of("setAutoCommit", "setTransactionIsolation", "setReadOnly", "getWarnings");
    /** Any other call may do work, as {@code unwrap} does for COPY. */
    private static final Set<String> CALLS_WITHOUT_WORK = Set.of("abort", "clearWarnings", "createStatement",
            "getAutoCommit", "getCatalog", "getClientInfo", "getHoldability", "getMetaData", "getNetworkTimeout",
            "getTransactionIsolation", "getTypeMap", "getWarnings", "hashCode", "isClosed", "isReadOnly", "isValid",
            "isWrapperFor", "nativeSQL", "prepareCall", "prepareStatement", "setAutoCommit", "setCatalog",
            "setHoldability", "setNetworkTimeout", "setReadOnly", "setTransactionIsolation", "setTypeMap", "toString");

    private final DatabaseSession session;

    private SessionConnection(DatabaseSession session) {
        this.session = session;
    }

    static Connection wrap(DatabaseSession session) {
        return Proxies.wrap(session.connection, new SessionConnection(session)::intercept, Connection.class);
    }

    private Object intercept(Method method, Object[] arguments, Proxies.Call call) throws Throwable {
        String name = method.getName();
        // The pool closes its first handle. The driver's has to stay open.
        if (name.equals("close") || session.isDisconnected() && RESET_CALLS.contains(name)) {
            return null;
        }
        // The pool sends these hints for each handle. They would start a branch, and a driver may reset the session.
        if (name.equals("beginRequest") || name.equals("endRequest")) {
            return null;
        }
        if (name.equals("getClientInfo") && arguments != null && arguments[0] instanceof String key) {
            return readClientInfo(key, call);
        }
        if (name.equals("setReadOnly")) {
            session.restartAfterReadOnlyMethod();
        }
        // Libraries configure each handle that they take, and PostgreSQL's driver refuses that after a statement.
        if (session.hasStartedBranch()
                && (name.equals("setReadOnly") && arguments[0].equals(session.connection.isReadOnly())
                || name.equals("setTransactionIsolation")
                        && arguments[0].equals(session.connection.getTransactionIsolation()))) {
            return null;
        }
        if (session.hasStartedBranch() && name.equals("setTransactionIsolation")) {
            session.resource.checkLateIsolation();
        }
        if (!CALLS_WITHOUT_WORK.contains(name) || name.equals("prepareCall") && session.resource.looksCallsUp()) {
            session.startBranch();
        }
        if (name.equals("setSchema") || name.equals("setCatalog")) {
            session.saveSetting(name);
            session.setup.add(null, arguments[0]);
        }
        if (name.equals("unwrap")) {
            session.expose();
        }
        if (name.equals("rollback")) {
            session.resource.expectRollback();
        }
        Object result = session.autoCommit.intercept(name, arguments, call);
        if (name.equals("setReadOnly")) {
            session.isReadOnly = (boolean) arguments[0];
        }
        Class<?> type = method.getReturnType();
        if (Statement.class.isAssignableFrom(type)) {
            return guard((Statement) result, type, arguments);
        }
        return type == DatabaseMetaData.class ? guard((DatabaseMetaData) result) : result;
    }

    private Object readClientInfo(String key, Proxies.Call call) throws Throwable {
        // The inbox asks for it around a handler.
        if (key.equals("dev.verdict.other-work")) {
            return Long.toString(session.countOtherWork());
        }
        if (key.equals(FLUSH)) {
            return Boolean.toString(session.flushEntities());
        }
        if (key.equals(MAKE_LOCAL)) {
            session.isLocal = true;
            return null;
        }
        if (key.equals(HandleSetup.CLEAR)) {
            // The data source sends it with each connection that it hands out.
            session.isLent = true;
            session.setup.clear();
            return null;
        }
        if (key.startsWith(SettingNames.CHANGES_OF)) {
            return session.findChanges(key.substring(SettingNames.CHANGES_OF.length())).entrySet().stream()
                    .map(Object::toString).collect(Collectors.joining(" "));
        }
        return key.equals(HandleSetup.CLIENT_INFO) ? session.setup.take(session) : call.proceed();
    }

    /** For a statement that the driver has created by itself. */
    static Object guard(DatabaseSession session, Statement statement) {
        return new SessionConnection(session).guard(statement, Statement.class, null);
    }

    private Object guard(Statement statement, Class<?> type, Object[] creation) {
        TextKind prepared = inspectSql(creation);
        if (creation != null && Arrays.asList(creation).contains(ResultSet.CONCUR_UPDATABLE)) {
            session.effects = Effects.ANY;
        }
        String setting =
                creation != null && creation[0] instanceof String sql && HandleSetup.mayCount(sql) ? sql : null;
        AtomicReference<TextKind> batch = new AtomicReference<>(TextKind.DATA);
        return Proxies.wrap(statement, (method, arguments, call) -> {
            String name = method.getName();
            if (name.startsWith("execute")) {
                TextKind given = name.endsWith("Batch") ? batch.get() : inspectSql(arguments);
                return session.run(statement, given.and(prepared), call);
            }
            if (setting != null && name.startsWith("set") && arguments.length > 1) {
                session.setup.add(setting, arguments[1]);
            }
            if (name.equals("addBatch")) {
                batch.accumulateAndGet(inspectSql(arguments), TextKind::and);
            }
            if (name.equals("unwrap")) {
                session.expose();
            }
            // PostgreSQL's driver writes large objects at once, and MySQL's runs a query for its metadata.
            if (name.equals("unwrap") || name.endsWith("lob") || name.equals("getMetaData")) {
                session.startBranch();
            }
            return call.proceed();
        }, type);
    }

    private TextKind inspectSql(Object[] arguments) {
        return arguments != null && arguments[0] instanceof String sql ? session.inspectSql(sql) : TextKind.DATA;
    }

    private DatabaseMetaData guard(DatabaseMetaData metadata) {
        return Proxies.wrap(metadata, (method, arguments, call) -> {
            if (method.getReturnType() == ResultSet.class) {
                session.startBranch();
            }
            return call.proceed();
        }, DatabaseMetaData.class);
    }
}
