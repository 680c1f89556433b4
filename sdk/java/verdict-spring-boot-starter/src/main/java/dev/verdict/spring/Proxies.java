package dev.verdict.spring;

import java.lang.reflect.Method;
import java.lang.reflect.Proxy;

/** Proxies that equal only themselves. */
final class Proxies {
    @FunctionalInterface
    interface Handler {
        Object handle(Method method, Object[] arguments) throws Throwable;
    }

    private Proxies() {
    }

    static <T> T of(Class<T> type, Handler handler) {
        return type.cast(Proxy.newProxyInstance(Proxies.class.getClassLoader(), new Class<?>[] {type},
                (proxy, method, arguments) -> switch (method.getName()) {
                    case "equals" -> proxy == arguments[0];
                    case "hashCode" -> System.identityHashCode(proxy);
                    default -> handler.handle(method, arguments);
                }));
    }
}
