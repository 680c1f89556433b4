package dev.verdict.spring;

import dev.verdict.spring.internal.tenants.WrappedPool;
import java.lang.reflect.Method;
import java.util.Optional;
import org.hibernate.boot.spi.SessionFactoryOptions;
import org.hibernate.context.spi.CurrentTenantIdentifierResolver;
import org.hibernate.engine.spi.SessionFactoryImplementor;
import org.hibernate.engine.spi.SessionImplementor;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/** Hibernate's tenants. */
final class Tenants {
    /** From Hibernate 7.1 on. */
    private static final Method SCHEMA_MAPPER =
            ClassUtils.getMethodIfAvailable(SessionFactoryOptions.class, "getTenantSchemaMapper");

    private Tenants() {
    }

    /** That of a session which this thread would open. Many resolvers throw if the thread has none. */
    static Optional<Object> current(Object factory) {
        try {
            return Sessions.unwrapJta(factory).map(SessionFactoryImplementor::getCurrentTenantIdentifierResolver)
                    .map(CurrentTenantIdentifierResolver::resolveCurrentTenantIdentifier);
        } catch (RuntimeException none) {
            return Optional.empty();
        }
    }

    /** A schema or a database for each, as opposed to a column. */
    static boolean haveOwnConnections(Object factory) {
        return haveSchemaMapper(factory)
                || options(factory).filter(SessionFactoryOptions::isMultiTenancyEnabled).isPresent();
    }

    /** Also if Hibernate knows no tenants, but its data source or the application's SQL may choose one. */
    static boolean mayHaveOwnConnections(Object factory) {
        return haveOwnConnections(factory) || findPool(factory).isPresent();
    }

    static boolean mayChooseAtConnect(Object factory) {
        return haveOwnConnections(factory) || findPool(factory).filter(pool -> !pool.isBare()).isPresent();
    }

    private static Optional<WrappedPool> findPool(Object factory) {
        return Sessions.unwrapJta(factory)
                .map(each -> (WrappedPool) each.getProperties().get(HibernateServices.WRAPPED_POOL));
    }

    static boolean haveSchemaMapper(Object factory) {
        return SCHEMA_MAPPER != null
                && options(factory).map(each -> ReflectionUtils.invokeMethod(SCHEMA_MAPPER, each)).isPresent();
    }

    private static Optional<SessionFactoryOptions> options(Object factory) {
        return Sessions.unwrapJta(factory).map(SessionFactoryImplementor::getSessionFactoryOptions);
    }

    static Optional<Object> of(SessionImplementor session) {
        return Optional.ofNullable(session.getTenantIdentifierValue());
    }

    static boolean hasOther(SessionImplementor session) {
        Optional<Object> current = current(session.getFactory());
        return current.isPresent() && !current.equals(of(session));
    }
}
