package dev.verdict.jta;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.util.stream.Stream;

/** Proxies that pass most calls on to a driver's object. */
final class Proxies {
    @FunctionalInterface
    interface Call {
        Object proceed() throws Throwable;
    }

    @FunctionalInterface
    interface Interceptor {
        /** {@code arguments} is null if there are none. */
        Object intercept(Method method, Object[] arguments, Call call) throws Throwable;
    }

    private Proxies() {
    }

    /** The proxy has the first type, and those of the others that the target has. */
    static <T> T wrap(Object target, Interceptor interceptor, Class<T> type, Class<?>... others) {
        Class<?>[] types = Stream.concat(Stream.of(type), Stream.of(others).filter(each -> each.isInstance(target)))
                .toArray(Class<?>[]::new);
        return type.cast(Proxy.newProxyInstance(Proxies.class.getClassLoader(), types, (proxy, method, arguments) -> {
            if (method.getName().equals("equals") && method.getDeclaringClass() == Object.class) {
                return proxy == arguments[0];
            }
            return interceptor.intercept(method, arguments, () -> {
                try {
                    return method.invoke(target, arguments);
                } catch (InvocationTargetException error) {
                    throw error.getCause();
                }
            });
        }));
    }
}
