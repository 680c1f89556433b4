package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.JpaFactories;
import dev.verdict.spring.internal.tenants.ConnectionSource;
import dev.verdict.spring.internal.tenants.SessionAnchor;
import dev.verdict.spring.internal.tenants.TenantConnection;
import jakarta.transaction.Transaction;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.hibernate.engine.jdbc.connections.spi.MultiTenantConnectionProvider;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.BeanUtils;
import org.springframework.orm.jpa.EntityManagerFactoryInfo;
import org.springframework.util.ClassUtils;

/** Stands between Hibernate and the application's {@code MultiTenantConnectionProvider}. */
final class TenantProvider extends ConnectionSource implements MethodInterceptor {
    static final String SETTING = "hibernate.multi_tenant_connection_provider";

    /** By name, because a tenant's type was String before Hibernate 6.4. */
    private static final Method GET = find("getConnection");
    private static final Method RELEASE = find("releaseConnection");

    private final MultiTenantConnectionProvider<?> target;
    private final EntityManagerFactoryInfo factory;

    TenantProvider(Object setting, EntityManagerFactoryInfo factory, VerdictTransactionManager manager, boolean isPlain,
            JpaFactories factories) {
        super(manager, isPlain, factories);
        target = (MultiTenantConnectionProvider<?>) instantiate(setting, factory.getBeanClassLoader());
        this.factory = factory;
    }

    /** A setting of Hibernate may be an object, a class, or the name of one. */
    static Object instantiate(Object setting, ClassLoader loader) {
        Object own = setting instanceof String name ? ClassUtils.resolveClassName(name, loader) : setting;
        return own instanceof Class<?> type ? BeanUtils.instantiateClass(type) : own;
    }

    private static Method find(String name) {
        return ClassUtils.getMethod(MultiTenantConnectionProvider.class, name, (Class<?>[]) null);
    }

    /** Where possible a subclass, as the application may cast what it gets from Hibernate's registry. */
    Object proxy() {
        ProxyFactory proxy = new ProxyFactory(target);
        proxy.setProxyTargetClass(!Modifier.isFinal(target.getClass().getModifiers())
                && Stream.of(target.getClass().getMethods()).noneMatch(
                        each -> Modifier.isFinal(each.getModifiers()) && each.getDeclaringClass() != Object.class));
        proxy.addAdvice(this);
        return proxy.getProxy(factory.getBeanClassLoader());
    }

    @Override
    public Object invoke(MethodInvocation call) throws Throwable {
        String name = call.getMethod().getName();
        Object[] arguments = call.getArguments();
        if (arguments.length == 2 && arguments[1] instanceof TenantConnection.Handle connection) {
            connection.close();
            return null;
        }
        // A transaction has no second connection for a read-only session.
        boolean isGet = name.equals(GET.getName())
                || name.equals("getReadOnlyConnection") && manager.getTransaction() != null;
        return isGet && arguments.length == 1 && isNeeded()
                ? TenantConnection.open(this, arguments[0], SessionAnchor.takeAcquiring()) : call.proceed();
    }

    /** Under JTA, an application may rely on a reset after each statement. */
    private boolean isNeeded() {
        return Sessions.unwrapJta(factory).isPresent() && (isPlain || !target.supportsAggressiveRelease());
    }

    @Override
    public Connection get(Object tenant) throws SQLException {
        Connection connection = (Connection) call(GET, tenant);
        // A lazy proxy takes its connection only for this call.
        if (manager.getTransaction() != null
                && !(Boolean) callApplication(() -> connection.isWrapperFor(Transaction.class))) {
            release(tenant, connection);
            throw new SQLException("a tenant's connection is no part of the transaction: take it from a data source in "
                    + "verdict.datasources, or from one that the XADataSourceWrapper has made", "25000");
        }
        return connection;
    }

    @Override
    public void release(Object tenant, Connection connection) throws SQLException {
        call(RELEASE, tenant, connection);
    }

    @Override
    public boolean isThreadsTenant(Object tenant) {
        return Tenants.current(factory).filter(tenant::equals).isPresent();
    }

    private Object call(Method method, Object... arguments) throws SQLException {
        return callApplication(() -> AopUtils.invokeJoinpointUsingReflection(target, method, arguments));
    }
}
