package dev.verdict.acceptance;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.Statement;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;
import javax.sql.XAConnection;
import javax.sql.XADataSource;
import javax.transaction.xa.XAResource;

/**
 * Wraps a JDBC driver, and sends events such as "after prepare bank" to the thread that has worked on the connection.
 * A call in another thread waits for the same call of that one, so that the events have one order.
 */
record Observed(String resource, Object target, AtomicReference<Worker> worker) implements InvocationHandler {
    private static final ThreadLocal<Worker> WORKER = ThreadLocal.withInitial(Worker::new);
    private static final Set<Class<?>> WRAPPED =
            Set.of(XAConnection.class, XAResource.class, Connection.class, Statement.class);

    static final class Worker {
        private final Map<String, CountDownLatch> calls = new ConcurrentHashMap<>();
        private volatile Consumer<String> listener = event -> { };

        private CountDownLatch endOf(String action) {
            return calls.computeIfAbsent(action, key -> new CountDownLatch(1));
        }
    }

    static void listen(Consumer<String> listener) {
        WORKER.get().listener = listener;
    }

    static XADataSource wrap(String resource, XADataSource source) {
        return (XADataSource) new Observed(resource, source, new AtomicReference<>()).as(XADataSource.class);
    }

    private Object as(Class<?> type) {
        return Proxy.newProxyInstance(Observed.class.getClassLoader(), new Class<?>[] {type}, this);
    }

    @Override
    public Object invoke(Object proxy, Method method, Object[] arguments) throws Throwable {
        if (method.getName().equals("execute") && ((String) arguments[0]).startsWith("UPDATE")) {
            worker.set(WORKER.get());
            WORKER.get().calls.clear();
        }
        String action = findAction(method, arguments);
        Worker owner = "prepare".equals(action) || "commit".equals(action) ? worker.get() : null;
        if (owner == null) {
            return call(method, arguments);
        }
        if (owner != WORKER.get()) {
            owner.endOf(action).await();
        }
        try {
            owner.listener.accept("before " + action + " " + resource);
            Object result = call(method, arguments);
            owner.listener.accept("after " + action + " " + resource);
            return result;
        } finally {
            owner.endOf(action).countDown();
        }
    }

    private Object call(Method method, Object[] arguments) throws Throwable {
        Object result;
        try {
            result = method.invoke(target, arguments);
        } catch (InvocationTargetException error) {
            throw error.getCause();
        }
        Class<?> type = method.getReturnType();
        AtomicReference<Worker> next = type == XAConnection.class ? new AtomicReference<>() : worker;
        return result != null && WRAPPED.contains(type) ? new Observed(resource, result, next).as(type) : result;
    }

    /** PostgreSQL's branches are driven by statements, MariaDB's by the XAResource. */
    private static String findAction(Method method, Object[] arguments) {
        if (method.getDeclaringClass() == XAResource.class) {
            return method.getName();
        }
        String sql = method.getName().equals("execute") ? (String) arguments[0] : "";
        return sql.contains("PREPARE TRANSACTION") ? "prepare" : sql.startsWith("COMMIT PREPARED") ? "commit" : null;
    }
}
