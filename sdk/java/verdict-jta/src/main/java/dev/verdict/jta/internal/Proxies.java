package dev.verdict.jta.internal;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.Proxy;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;
import java.util.stream.Stream;

/** Proxies that pass most calls on to a driver's object. */
public final class Proxies {
    @FunctionalInterface
    public interface Call {
        Object proceed() throws Throwable;
    }

    @FunctionalInterface
    public interface Interceptor {
        /** {@code arguments} is null if there are none. */
        Object intercept(Method method, Object[] arguments, Call call) throws Throwable;
    }

    private Proxies() {
    }

    /** The proxy has the first type, and those of the others that the target has. */
    public static <T> T wrap(Object target, Interceptor interceptor, Class<T> type, Class<?>... others) {
        Class<?>[] types = others.length == 0 ? new Class<?>[] {type}
                : Stream.concat(Stream.of(type), Stream.of(others).filter(each -> each.isInstance(target)))
                        .toArray(Class<?>[]::new);
        return type.cast(Proxy.newProxyInstance(Proxies.class.getClassLoader(), types, (proxy, method, arguments) -> {
            if (isEquals(method)) {
                return proxy == arguments[0];
            }
            return interceptor.intercept(method, arguments, () -> invoke(target, method, arguments));
        }));
    }

    /** A handle that can also be cast to the interfaces of the driver's object, which gets only their own methods. */
    public static Object combine(Object handle, Object driver) {
        // A method that two interfaces declare counts as that of the first.
        Set<Class<?>> types = new LinkedHashSet<>(List.of(handle.getClass().getInterfaces()));
        for (Class<?> each = driver.getClass(); each != null; each = each.getSuperclass()) {
            Stream.of(each.getInterfaces()).filter(type -> Modifier.isPublic(type.getModifiers())).forEach(types::add);
        }
        return Proxy.newProxyInstance(driver.getClass().getClassLoader(), types.toArray(Class<?>[]::new),
                (proxy, method, arguments) -> isEquals(method) ? proxy == arguments[0]
                        : invoke(method.getDeclaringClass().isInstance(handle) ? handle : driver, method, arguments));
    }

    private static boolean isEquals(Method method) {
        return method.getDeclaringClass() == Object.class && method.getName().equals("equals");
    }

    private static Object invoke(Object target, Method method, Object[] arguments) throws Throwable {
        try {
            return method.invoke(target, arguments);
        } catch (InvocationTargetException error) {
            throw error.getCause();
        }
    }
}
