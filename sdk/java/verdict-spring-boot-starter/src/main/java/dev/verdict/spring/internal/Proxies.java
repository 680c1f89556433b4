package dev.verdict.spring.internal;

import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.Proxy;
import java.util.function.Predicate;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/** Makes proxies. */
public final class Proxies {
    @FunctionalInterface
    public interface Handler {
        Object handle(Method method, Object[] arguments) throws Throwable;
    }

    private record Around(Predicate<String> names, MethodInterceptor advice) implements MethodInterceptor {
        @Override
        public Object invoke(MethodInvocation call) throws Throwable {
            return names.test(call.getMethod().getName()) ? advice.invoke(call) : call.proceed();
        }
    }

    private Proxies() {
    }

    /** Whether it is from {@link #around}. */
    public static boolean isAround(Object proxy) {
        return proxy instanceof Advised advised
                && Stream.of(advised.getAdvisors()).anyMatch(each -> each.getAdvice() instanceof Around);
    }

    /** It equals only itself. */
    public static <T> T of(Class<T> type, Handler handler) {
        return type.cast(Proxy.newProxyInstance(Proxies.class.getClassLoader(), new Class<?>[] {type},
                (proxy, method, arguments) -> switch (method.getName()) {
                    case "equals" -> proxy == arguments[0];
                    case "hashCode" -> System.identityHashCode(proxy);
                    default -> handler.handle(method, arguments);
                }));
    }

    /**
     * Intercepts the methods with the given names. Where possible it is a subclass, as the application may cast it. Its
     * final methods cannot reach the target, so they get a copy of the target's fields.
     */
    @SuppressWarnings("unchecked")
    public static <T> T around(T target, Predicate<String> names, MethodInterceptor advice) {
        Class<?> type = ClassUtils.getUserClass(target);
        boolean isSubclass = !Modifier.isFinal(type.getModifiers()) && Stream.of(type.getMethods())
                .noneMatch(each -> Modifier.isFinal(each.getModifiers()) && names.test(each.getName()));
        ProxyFactory factory = new ProxyFactory(target);
        // Unlike setProxyTargetClass, it logs no warning for final methods.
        factory.setOptimize(isSubclass);
        factory.addAdvice(new Around(names, advice));
        T proxy = (T) factory.getProxy(type.getClassLoader());
        if (isSubclass) {
            ReflectionUtils.doWithFields(type, field -> field.set(proxy, field.get(target)),
                    field -> !Modifier.isStatic(field.getModifiers()) && field.trySetAccessible());
        }
        return proxy;
    }
}
