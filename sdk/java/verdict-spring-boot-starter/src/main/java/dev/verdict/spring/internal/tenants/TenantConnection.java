package dev.verdict.spring.internal.tenants;

import dev.verdict.jta.internal.SettingNames;
import dev.verdict.spring.internal.Proxies;
import jakarta.transaction.Status;
import jakarta.transaction.Transaction;
import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Set;
import org.springframework.aop.support.AopUtils;

/** A session's connection. Each statement runs for its tenant, in the session's transaction or the thread's. */
public final class TenantConnection {
    public interface Handle extends Connection {
    }

    private final ConnectionSource provider;
    private final Object tenant;
    /** Null unless the compatibility is plain. */
    private final SessionAnchor anchor;
    /** For work outside of transactions. */
    private Connection own;

    private TenantConnection(ConnectionSource provider, Object tenant, SessionAnchor anchor) {
        this.provider = provider;
        this.tenant = tenant;
        this.anchor = anchor;
    }

    public static Connection open(ConnectionSource provider, Object tenant, SessionAnchor anchor) {
        return Proxies.of(Handle.class, new TenantConnection(provider, tenant, anchor)::intercept);
    }

    private Object intercept(Method method, Object[] arguments) throws Throwable {
        return switch (method.getName()) {
            case "close" -> close();
            // Hibernate makes these calls when it releases a connection.
            case "isClosed" -> false;
            case "getWarnings", "clearWarnings" -> null;
            case "toString" -> "a connection for the tenant " + tenant;
            default -> isAway() ? callAtHome(method, arguments) : call(method, arguments);
        };
    }

    /** Whether the thread has left a transaction whose writes the session must see, as for a lazy load. */
    private boolean isAway() throws Throwable {
        Transaction home = anchor == null ? null : anchor.home;
        return home != null && home != provider.manager.getTransaction() && home.getStatus() == Status.STATUS_ACTIVE
                && (Boolean) runIn(home, this::canQuery);
    }

    /** After an error, PostgreSQL refuses all queries of a transaction. Its driver runs one for this call. */
    private boolean canQuery() throws Throwable {
        try {
            call(Connection.class.getMethod("getSchema"), null);
            return true;
        } catch (SQLException error) {
            return !"25P02".equals(error.getSQLState());
        }
    }

    private Object callAtHome(Method method, Object[] arguments) throws Throwable {
        Transaction home = anchor.home;
        Object result = runIn(home, () -> call(method, arguments));
        return !(result instanceof Statement) ? result : Proxies.of(method.getReturnType(), (call, values) -> {
            ConnectionSource.Call invoke = () -> AopUtils.invokeJoinpointUsingReflection(result, call, values);
            return home.getStatus() == Status.STATUS_ACTIVE ? runIn(home, invoke) : invoke.run();
        });
    }

    private Object runIn(Transaction transaction, ConnectionSource.Call call) throws Throwable {
        Transaction threads = provider.manager.suspend();
        try {
            provider.manager.resume(transaction);
            return call.run();
        } finally {
            provider.manager.suspend();
            provider.manager.resume(threads);
        }
    }

    private Object call(Method method, Object[] arguments) throws Throwable {
        // The pool refuses the work of a session's local transaction within another.
        boolean isOwn = provider.manager.getTransaction() == null || own != null && !own.getAutoCommit();
        TenantSwitch tenants = isOwn ? null : TenantSwitch.of(provider);
        SettingNames names = new SettingNames();
        Object result = run(tenants, names, null, method, arguments);
        if (!Statement.class.isAssignableFrom(method.getReturnType())) {
            return result;
        }
        return Proxies.of(method.getReturnType(), (call, values) -> {
            boolean addsSql = call.getName().equals("addBatch") && values != null;
            if ((SettingNames.takesEffect(call) || addsSql) && !((Statement) result).isClosed()) {
                return run(tenants, names, result, call, values);
            }
            if (call.getName().startsWith("set")) {
                names.noticeParameter(values);
            }
            return AopUtils.invokeJoinpointUsingReflection(result, call, values);
        });
    }

    /** Calls the statement, or the connection if that is null. There is no switch outside of transactions. */
    @SuppressWarnings("try") // A failed reset must not hide the statement's error.
    private Object run(TenantSwitch tenants, SettingNames names, Object statement, Method method, Object[] arguments)
            throws Throwable {
        Connection connection = tenants == null ? own() : tenants.select(tenant);
        ConnectionSource.Call call = () -> AopUtils.invokeJoinpointUsingReflection(
                statement == null ? connection : statement, method, arguments);
        try (AutoCloseable reset = tenants != null && provider.mustResetAtOnce() ? tenants::reset : null) {
            if (anchor == null) {
                return call.run();
            }
            if (tenants != null) {
                check(tenants.setup());
                anchor.home = provider.manager.getTransaction();
            }
            if (method.getName().equals("rollback")) {
                call.run();
                anchor.kept.refresh(connection, true);
                return null;
            }
            anchor.kept.restore(connection, tenants == null ? connection : tenants.use(anchor.kept),
                    tenants != null && !tenants.setup().endsWith(":"));
            Set<String> changing = names.notice(connection, method, arguments);
            if (!SettingNames.takesEffect(method)) {
                return call.run();
            }
            anchor.kept.expectStatement(connection, names);
            Object result = changing.isEmpty() ? call.run() : anchor.kept.record(connection, changing, names, call);
            if (tenants == null) {
                anchor.kept.refresh(connection, false);
            }
            return result;
        }
    }

    private void check(String setup) throws SQLException {
        if (anchor != null) {
            anchor.check(setup, () -> provider.isThreadsTenant(tenant));
        }
    }

    private Connection own() throws SQLException {
        if (own == null) {
            own = provider.get(tenant);
            try {
                check(ConnectionSource.readSetup(own));
            } catch (SQLException refusal) {
                close();
                throw refusal;
            }
        }
        return own;
    }

    private Void close() throws SQLException {
        Connection taken = own;
        own = null;
        if (taken != null) {
            provider.release(tenant, taken);
        }
        return null;
    }
}
