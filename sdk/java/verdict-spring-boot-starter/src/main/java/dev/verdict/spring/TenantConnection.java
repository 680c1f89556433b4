package dev.verdict.spring;

import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import org.springframework.aop.support.AopUtils;

/** A session's connection. Each statement runs for its tenant, in the transaction that the thread has by then. */
final class TenantConnection {
    interface Handle extends Connection {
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

    static Connection open(ConnectionSource provider, Object tenant, SessionAnchor anchor) {
        return Proxies.of(Handle.class, new TenantConnection(provider, tenant, anchor)::intercept);
    }

    private Object intercept(Method method, Object[] arguments) throws Throwable {
        return switch (method.getName()) {
            case "close" -> close();
            // Hibernate makes these calls when it releases a connection.
            case "isClosed" -> false;
            case "getWarnings", "clearWarnings" -> null;
            case "toString" -> "a connection for the tenant " + tenant;
            default -> provider.manager.getTransaction() == null
                    ? AopUtils.invokeJoinpointUsingReflection(own(), method, arguments) : share(method, arguments);
        };
    }

    private Object share(Method method, Object[] arguments) throws Throwable {
        TenantSwitch tenants = TenantSwitch.of(provider);
        Object result = run(tenants, null, method, arguments);
        if (!Statement.class.isAssignableFrom(method.getReturnType())) {
            return result;
        }
        return Proxies.of(method.getReturnType(), (call, values) -> call.getName().startsWith("execute")
                ? run(tenants, result, call, values) : AopUtils.invokeJoinpointUsingReflection(result, call, values));
    }

    /** Calls the statement, or the connection if that is null. */
    @SuppressWarnings("try") // A failed reset must not hide the statement's error.
    private Object run(TenantSwitch tenants, Object statement, Method method, Object[] arguments) throws Throwable {
        Connection shared = tenants.select(tenant);
        try (AutoCloseable reset = provider.mustResetAtOnce() ? tenants::reset : null) {
            check(tenants.setup());
            return AopUtils.invokeJoinpointUsingReflection(statement == null ? shared : statement, method, arguments);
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
