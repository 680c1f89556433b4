package dev.verdict.spring.internal;

import java.lang.reflect.Method;
import java.util.Set;
import javax.sql.DataSource;
import org.springframework.beans.DirectFieldAccessor;
import org.springframework.cache.interceptor.AbstractCacheInvoker;
import org.springframework.core.SpringVersion;
import org.springframework.util.ReflectionUtils;

/** What Spring has no public method for. The fields are read at the start. */
public final class SpringInternals {
    private static final String JDBC = "org.springframework.jdbc.";
    private static final Set<String> LOCAL_BEGINS = Set.of(JDBC + "datasource.DataSourceTransactionManager.doBegin",
            JDBC + "support.incrementer.MySQLMaxValueIncrementer.getNextKey");
    /** Enough for the wrappers and tracers around a pool. */
    private static final int MAX_FRAMES = 30;

    private SpringInternals() {
    }

    /** An entity manager factory has one initializer, and no getter for it. */
    public static Object readInitializer(Object factory) {
        return read(factory, "entityManagerInitializer");
    }

    public static boolean hasDefaultAutoCommit(DataSource lazyProxy) {
        return read(lazyProxy, "defaultAutoCommit") != null;
    }

    private static Object read(Object bean, String field) {
        DirectFieldAccessor fields = new DirectFieldAccessor(bean);
        if (!fields.isReadableProperty(field)) {
            throw Libraries.unsupported("Spring " + SpringVersion.getVersion(), "6.2 to 7.1", field);
        }
        return fields.getPropertyValue(field);
    }

    /** Each subclass of AbstractRoutingDataSource has this protected method. */
    public static Object readLookupKey(DataSource router) {
        Method lookUp = ReflectionUtils.findMethod(router.getClass(), "determineCurrentLookupKey");
        ReflectionUtils.makeAccessible(lookUp);
        return ReflectionUtils.invokeMethod(lookUp, router);
    }

    /** After a miss, that is {@code @Cacheable}. The application's own put may be the only copy of its value. */
    public static boolean isCalledForAnAnnotation() {
        return StackWalker.getInstance().walk(frames -> frames.filter(each -> !each.getMethodName().equals("put")
                && !each.getClassName().matches("(dev\\.verdict\\.spring|org\\.springframework\\.aop)\\..*"))
                .findFirst()).filter(each -> each.getClassName().equals(AbstractCacheInvoker.class.getName()))
                .isPresent();
    }

    /** Whether the caller of {@code getConnection} is going to commit that connection. JDBC has no way to say so. */
    public static boolean isBeginningLocalTransaction() {
        return StackWalker.getInstance().walk(frames -> frames.limit(MAX_FRAMES)
                .filter(each -> each.getClassName().startsWith(JDBC))
                .takeWhile(each -> !each.getClassName().endsWith(".DataSourceUtils"))
                .anyMatch(each -> LOCAL_BEGINS.contains(each.getClassName() + "." + each.getMethodName())));
    }
}
