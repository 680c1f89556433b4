package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.jta.internal.AfterReply.Need;
import dev.verdict.spring.internal.Proxies;
import dev.verdict.spring.internal.caches.CacheRules;
import java.lang.reflect.Method;
import java.util.List;
import java.util.Set;
import org.aopalliance.intercept.MethodInvocation;
import org.hibernate.cache.spi.Region;
import org.hibernate.cache.spi.RegionFactory;
import org.hibernate.cache.spi.access.CachedDomainDataAccess;
import org.hibernate.engine.spi.SessionImplementor;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Guards Hibernate's cache regions in a called service, for what a session's cache mode does not cover: queries with a
 * mode of their own, stateless sessions, and the application's evictions. Those come before the commit there, so they
 * are repeated at the outcome.
 */
final class RegionsInCall {
    /** With {@code start} and {@code stop}, which are final and set fields, so that it gets no subclass. */
    private static final Set<String> OF_FACTORY =
            Set.of("buildDomainDataRegion", "buildQueryResultsRegion", "start", "stop");
    private static final Set<String> OF_REGION = Set.of("getEntityDataAccess", "getCollectionDataAccess",
            "getNaturalIdDataAccess", "getFromCache", "putIntoCache", "clear");
    private static final Set<String> OF_ACCESS =
            Set.of("get", "putFromLoad", "evict", "evictAll", "remove", "lockItem", "lockRegion", "unlockRegion");
    private static final Set<String> CHANGES =
            Set.of("clear", "evict", "evictAll", "remove", "lockItem", "lockRegion");

    private final VerdictTransactionManager manager;
    private final RegionFactory factory;
    private final List<String> expiring;

    private RegionsInCall(RegionFactory factory, VerdictTransactionManager manager, List<String> expiring) {
        this.factory = factory;
        this.expiring = expiring;
        this.manager = manager;
    }

    static RegionFactory guard(RegionFactory factory, VerdictTransactionManager manager, List<String> expiring) {
        manager.requireEarlierBranchesEnded();
        return Proxies.around(factory, OF_FACTORY::contains, new RegionsInCall(factory, manager, expiring)::intercept);
    }

    private Object intercept(MethodInvocation call) throws Throwable {
        Object target = call.getThis();
        if (!(target instanceof RegionFactory) && IncomingCall.isJoined(manager)) {
            Object[] arguments = call.getArguments();
            if (CHANGES.contains(call.getMethod().getName())) {
                requireExpiry(target instanceof Region region ? region : ((CachedDomainDataAccess) target).getRegion());
            }
            switch (call.getMethod().getName()) {
                case "get", "getFromCache", "putIntoCache" -> {
                    return null;
                }
                case "putFromLoad" -> {
                    return false;
                }
                case "clear" -> repeat(((Region) target)::clear);
                case "evictAll", "unlockRegion" -> repeat(((CachedDomainDataAccess) target)::evictAll);
                case "evict" -> repeat(() -> ((CachedDomainDataAccess) target).evict(arguments[0]));
                // A stateful session does that by itself.
                case "remove" -> {
                    if (!(arguments[0] instanceof SessionImplementor)) {
                        repeat(() -> ((CachedDomainDataAccess) target).evict(arguments[1]));
                    }
                }
                default -> { }
            }
        }
        Object result = call.proceed();
        return result instanceof Region ? Proxies.around(result, OF_REGION::contains, this::intercept)
                : result instanceof CachedDomainDataAccess
                        ? Proxies.around(result, OF_ACCESS::contains, this::intercept) : result;
    }

    /** The factory for JCache shows its library. Any other counts as shared. */
    private void requireExpiry(Region region) {
        Method getter = ClassUtils.getMethodIfAvailable(factory.getClass(), "getCacheManager");
        Object store = getter == null ? null : ReflectionUtils.invokeMethod(getter, factory);
        if (CacheRules.canStayOutdated(store, region.getName(), expiring)) {
            IllegalStateException error = new IllegalStateException(CacheRules.describeRisk(region.getName()));
            DeferredListeners.refuse(manager.synchronizationRegistry(), error);
            throw error;
        }
    }

    private void repeat(Runnable eviction) {
        DeferredListeners.of(manager.synchronizationRegistry())
                .addBeforeListeners(() -> Need.BRANCHES, status -> eviction.run());
    }
}
