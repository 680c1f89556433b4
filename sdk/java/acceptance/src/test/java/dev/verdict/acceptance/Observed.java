package dev.verdict.acceptance;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.Statement;
import java.util.Set;
import java.util.function.Consumer;
import javax.sql.XAConnection;
import javax.sql.XADataSource;
import javax.transaction.xa.XAResource;

/** Wraps a JDBC driver, and calls the thread's listener with events such as "after prepare bank". */
record Observed(String resource, Object target) implements InvocationHandler {
    static final ThreadLocal<Consumer<String>> LISTENER = ThreadLocal.withInitial(() -> event -> { });
    private static final Set<Class<?>> WRAPPED =
            Set.of(XAConnection.class, XAResource.class, Connection.class, Statement.class);

    static XADataSource wrap(String resource, XADataSource source) {
        return (XADataSource) new Observed(resource, source).as(XADataSource.class);
    }

    private Object as(Class<?> type) {
        return Proxy.newProxyInstance(Observed.class.getClassLoader(), new Class<?>[] {type}, this);
    }

    @Override
    public Object invoke(Object proxy, Method method, Object[] arguments) throws Throwable {
        String action = findAction(method, arguments);
        emit("before", action);
        Object result;
        try {
            result = method.invoke(target, arguments);
        } catch (InvocationTargetException error) {
            throw error.getCause();
        }
        emit("after", action);
        boolean isWrapped = result != null && WRAPPED.contains(method.getReturnType());
        return isWrapped ? new Observed(resource, result).as(method.getReturnType()) : result;
    }

    /** PostgreSQL's branches are driven by statements, MariaDB's by the XAResource. */
    private static String findAction(Method method, Object[] arguments) {
        if (method.getDeclaringClass() == XAResource.class) {
            return method.getName();
        }
        String sql = method.getName().equals("execute") ? (String) arguments[0] : "";
        return sql.startsWith("PREPARE TRANSACTION") ? "prepare" : sql.startsWith("COMMIT PREPARED") ? "commit" : null;
    }

    private void emit(String when, String action) {
        if (action != null) {
            LISTENER.get().accept(when + " " + action + " " + resource);
        }
    }
}
