package dev.verdict.spring;

import java.util.Optional;
import org.hibernate.SharedSessionContract;
import org.hibernate.context.spi.CurrentTenantIdentifierResolver;
import org.hibernate.engine.spi.SessionFactoryImplementor;
import org.hibernate.engine.spi.SessionImplementor;
import org.springframework.orm.jpa.EntityManagerFactoryInfo;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/** Hibernate's tenants. They are read by reflection, because their type was String before Hibernate 6.4. */
final class Tenants {
    private Tenants() {
    }

    /** That of a session which this thread would open. Many resolvers throw if the thread has none. */
    static Optional<Object> current(Object factory) {
        Object own = factory instanceof EntityManagerFactoryInfo info ? info.getNativeEntityManagerFactory() : factory;
        Object resolver = own instanceof SessionFactoryImplementor sessions
                ? sessions.getCurrentTenantIdentifierResolver() : null;
        try {
            return Optional.ofNullable(resolver)
                    .map(each -> call(CurrentTenantIdentifierResolver.class, each, "resolveCurrentTenantIdentifier"));
        } catch (RuntimeException none) {
            return Optional.empty();
        }
    }

    static boolean hasOther(SessionImplementor session) {
        String getter = "getTenantIdentifierValue";
        return current(session.getFactory()).filter(tenant -> !tenant.equals(
                ClassUtils.hasMethod(SharedSessionContract.class, getter)
                        ? call(SharedSessionContract.class, session, getter) : session.getTenantIdentifier()))
                .isPresent();
    }

    private static Object call(Class<?> type, Object target, String method) {
        return ReflectionUtils.invokeMethod(ClassUtils.getMethod(type, method), target);
    }
}
