package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.Proxies;
import dev.verdict.spring.internal.SpringInternals;
import dev.verdict.spring.internal.caches.CacheChanges;
import dev.verdict.spring.internal.caches.CacheRules;
import dev.verdict.spring.internal.caches.EvictionLog;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Supplier;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.cache.annotation.CachingConfigurer;
import org.springframework.cache.interceptor.AbstractCacheResolver;
import org.springframework.util.ReflectionUtils;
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
    private final Supplier<Optional<EvictionLog.Store>> logs;
    private final Set<CacheChanges> pending = ConcurrentHashMap.newKeySet();

    DeferredCaches(ListableBeanFactory beans) {
        this.beans = beans;
        manager = SingletonSupplier.of(() -> beans.getBean(VerdictTransactionManager.class));
        threads = SingletonSupplier.of(() -> beans.getBean(ListenerThreads.class));
        logs = SingletonSupplier.of(() -> beans.getBeanProvider(EvictionLog.Store.class).stream().findFirst());
    }

    /** The caches are made before anything shows that the application serves gRPC. */
    static void requireChoice(ListableBeanFactory beans) {
        VerdictProperties properties = beans.getBean(VerdictProperties.class);
        if (properties.deferCaches() == null && !properties.defersCaches()
                && beans.getBeanNamesForType(CacheManager.class, true, false).length > 0) {
            throw new IllegalStateException(CacheRules.MUST_CHOOSE);
        }
    }

    static void requireBeans(ListableBeanFactory beans) {
        if (!beans.getBean(VerdictProperties.class).defersCaches()) {
            return;
        }
        if (Stream.of(CacheManager.class, Cache.class).anyMatch(type -> beans.getBeanNamesForType(type).length > 0)) {
            beans.getBean(VerdictTransactionManager.class).requireEarlierBranchesEnded();
        }
        beans.getBeansOfType(CachingConfigurer.class).forEach((name, configurer) -> {
            CacheManager own = configurer.cacheResolver() instanceof AbstractCacheResolver resolver
                    ? resolver.getCacheManager() : configurer.cacheManager();
            if (own != null && !Proxies.isAround(own)) {
                throw new IllegalStateException("the cache manager of " + name + " is no bean, so it would keep work "
                        + "that a caller rolls back: add @Bean to the method that makes it");
            }
        });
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
        return Proxies.around(bean, Set.of("getCache", "resetCaches")::contains, call -> {
            if (call.getArguments().length == 0) {
                ((CacheManager) bean).getCacheNames().stream().map(((CacheManager) bean)::getCache)
                        .filter(Objects::nonNull).forEach(this::noticeClear);
            }
            Object result = call.proceed();
            // A manager may return another object each time, or for each tenant.
            return !(result instanceof Cache cache) ? result : caches.compute(cache.getName(),
                    (key, last) -> last != null && last.target == cache ? last : new Wrapped(cache, wrap(cache))).proxy;
        });
    }

    private Cache wrap(Cache cache) {
        logs.get().ifPresent(store -> store.watch(cache));
        return Proxies.around(cache,
                name -> KEY_CHANGES.contains(name) || CLEARS.contains(name) || READS.contains(name),
                call -> IncomingCall.isJoined(manager.get()) ? callInRequest(cache, call) : callAlone(cache, call));
    }

    /** For {@code resetCaches}, which clears them without their proxies. */
    private void noticeClear(Cache cache) {
        if (IncomingCall.isJoined(manager.get())) {
            changesOfRequest(cache).clear("*", cache::invalidate);
        } else {
            pending.forEach(each -> each.outdateAll(cache));
        }
    }

    private Object callAlone(Cache cache, MethodInvocation call) throws Throwable {
        String name = call.getMethod().getName();
        if (!pending.isEmpty() && KEY_CHANGES.contains(name)) {
            CacheChanges.Id id = identify(cache);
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
            case "put/2" -> changes.put(arguments[0], arguments[1], SpringInternals::isCalledForAnAnnotation);
            case "putIfAbsent/2" -> changes.putIfAbsent(arguments[0], arguments[1]);
            case "evict/1", "evictIfPresent/1" -> changes.evict(arguments[0]);
            case "clear/0", "invalidate/0" -> changes.clear("*", cache::invalidate);
            // Redis can clear by a pattern.
            case "clear/1" -> changes.clear(String.valueOf(arguments[0]),
                    () -> ReflectionUtils.invokeMethod(call.getMethod(), cache, arguments));
            default -> call.proceed();
        };
    }

    private CacheChanges.Id identify(Cache cache) {
        return new CacheChanges.Id(cache, threads.get().tenants(), findPrefix(cache));
    }

    private String findPrefix(Cache cache) {
        return logs.get().map(store -> store.findPrefix(cache)).orElse("");
    }

    private CacheChanges changesOfRequest(Cache cache) {
        TransactionSynchronizationRegistry registry = manager.get().synchronizationRegistry();
        CacheChanges.Id id = identify(cache);
        if (registry.getResource(id) instanceof CacheChanges known) {
            return known;
        }
        EvictionLog log = new RequiredLog(cache,
                logs.get().flatMap(store -> store.open(cache, (UUID) registry.getTransactionKey())),
                beans.getBean(VerdictProperties.class).expiringCaches(), registry, () -> {
                    if (!id.prefix().isEmpty()) {
                        threads.get().requireElsewhere(() -> id.prefix().equals(findPrefix(cache)));
                    }
                });
        CacheChanges changes = new CacheChanges(id, log, pending, () -> IncomingCall.mayHaveWritten(manager.get()));
        // A cache may derive its keys from the thread's tenant.
        threads.get().requireTenantsToFollow();
        DeferredListeners.of(registry).addWhileLocked(threads.get().prepare(changes::putWhileLocked));
        Runnable apply = threads.get().prepare(changes::apply);
        DeferredListeners.of(registry).addBeforeListeners(changes::need, status -> {
            changes.setOutcome(status);
            try {
                apply.run();
            } finally {
                pending.remove(changes);
            }
        });
        Runnable evictAgain = threads.get().prepare(changes::evictAgain);
        DeferredListeners.addAtSettlement(registry, isLate -> {
            if (isLate) {
                evictAgain.run();
            }
            changes.discardLog();
        });
        pending.add(changes);
        registry.putResource(id, changes);
        return changes;
    }
}
