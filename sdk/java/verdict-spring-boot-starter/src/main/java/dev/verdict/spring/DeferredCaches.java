package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.VerdictTransactionManager;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Supplier;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.util.function.SingletonSupplier;

/**
 * Wraps Spring's caches in a called service. A method returns before its work has committed there, so what it puts into
 * a cache waits in the request's {@link CacheChanges}. Other threads use the cache as it is.
 */
final class DeferredCaches implements BeanPostProcessor {
    private static final Set<String> KEY_CHANGES = Set.of("put", "putIfAbsent", "evict", "evictIfPresent");
    private static final Set<String> CLEARS = Set.of("clear", "invalidate");
    private static final Set<String> READS = Set.of("get", "retrieve");

    private record Wrapped(Cache target, Cache proxy) {
    }

    private final ListableBeanFactory beans;
    private final Supplier<VerdictTransactionManager> manager;
    private final Supplier<ListenerThreads> threads;
    private final Set<CacheChanges> pending = ConcurrentHashMap.newKeySet();

    DeferredCaches(ListableBeanFactory beans) {
        this.beans = beans;
        manager = SingletonSupplier.of(() -> beans.getBean(VerdictTransactionManager.class));
        threads = SingletonSupplier.of(() -> beans.getBean(ListenerThreads.class));
    }

    /** The caches are made before anything shows that the application serves gRPC. */
    static void requireChoice(ListableBeanFactory beans) {
        VerdictProperties properties = beans.getBean(VerdictProperties.class);
        if (properties.deferCaches() == null && !properties.defersCaches()
                && beans.getBeanNamesForType(CacheManager.class, true, false).length > 0) {
            throw new IllegalStateException("set verdict.defer-caches=true, so that Spring's caches keep no work that "
                    + "a caller rolls back, or false if they hold nothing from a transaction");
        }
    }

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (!(bean instanceof CacheManager || bean instanceof Cache)
                || !beans.getBean(VerdictProperties.class).defersCaches()) {
            return bean;
        }
        if (bean instanceof Cache cache) {
            return wrap(cache);
        }
        Map<String, Wrapped> caches = new ConcurrentHashMap<>();
        return Proxies.around(bean, "getCache"::equals, call -> {
            Object result = call.proceed();
            // A manager may return another object each time, or for each tenant.
            return !(result instanceof Cache cache) ? result : caches.compute(cache.getName(),
                    (key, last) -> last != null && last.target == cache ? last : new Wrapped(cache, wrap(cache))).proxy;
        });
    }

    private Cache wrap(Cache cache) {
        return Proxies.around(cache,
                name -> KEY_CHANGES.contains(name) || CLEARS.contains(name) || READS.contains(name),
                call -> IncomingCall.isJoined(manager.get()) ? callInRequest(cache, call) : callAlone(cache, call));
    }

    private Object callAlone(Cache cache, MethodInvocation call) throws Throwable {
        String name = call.getMethod().getName();
        if (!pending.isEmpty() && KEY_CHANGES.contains(name)) {
            CacheChanges.Id id = new CacheChanges.Id(cache, threads.get().tenants());
            pending.forEach(each -> each.outdate(id, call.getArguments()[0]));
        } else if (CLEARS.contains(name)) {
            pending.forEach(each -> each.outdateAll(cache));
        }
        return call.proceed();
    }

    private Object callInRequest(Cache cache, MethodInvocation call) throws Throwable {
        Object[] arguments = call.getArguments();
        CacheChanges changes = changesOfRequest(cache);
        if (changes.isCallingCache()) {
            return call.proceed();
        }
        return switch (call.getMethod().getName() + "/" + arguments.length) {
            case "get/1" -> changes.get(arguments[0]);
            case "get/2" -> arguments[1] instanceof Callable<?> loader
                    ? changes.get(arguments[0], loader) : changes.get(arguments[0], (Class<?>) arguments[1]);
            case "retrieve/1" -> changes.hides(arguments[0]) ? null : call.proceed();
            // Its value may come in another thread, so it is not stored.
            case "retrieve/2" -> ((Supplier<?>) arguments[1]).get();
            case "put/2" -> changes.put(arguments[0], arguments[1]);
            case "putIfAbsent/2" -> changes.putIfAbsent(arguments[0], arguments[1]);
            case "evict/1", "evictIfPresent/1" -> changes.evict(arguments[0]);
            case "clear/0", "invalidate/0" -> changes.clear();
            default -> call.proceed();
        };
    }

    private CacheChanges changesOfRequest(Cache cache) {
        TransactionSynchronizationRegistry registry = manager.get().synchronizationRegistry();
        CacheChanges.Id id = new CacheChanges.Id(cache, threads.get().tenants());
        if (registry.getResource(id) instanceof CacheChanges known) {
            return known;
        }
        CacheChanges changes = new CacheChanges(id, pending);
        // A cache may derive its keys from the thread's tenant.
        threads.get().requireTenantsToFollow();
        Runnable apply = threads.get().prepare(changes::apply);
        DeferredListeners.of(registry).addBeforeListeners(status -> {
            changes.setOutcome(status);
            try {
                apply.run();
            } finally {
                pending.remove(changes);
            }
        });
        pending.add(changes);
        registry.putResource(id, changes);
        return changes;
    }
}
