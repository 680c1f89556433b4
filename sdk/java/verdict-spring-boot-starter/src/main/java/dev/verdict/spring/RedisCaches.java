package dev.verdict.spring;

import dev.verdict.Verdict;
import dev.verdict.spring.internal.Libraries;
import dev.verdict.spring.internal.caches.EvictionLog;
import dev.verdict.spring.internal.caches.RedisEvictionLog;
import dev.verdict.spring.internal.caches.RedisSweep;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.beans.DirectFieldAccessor;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.cache.transaction.TransactionAwareCacheDecorator;
import org.springframework.context.SmartLifecycle;
import org.springframework.data.redis.cache.RedisCache;
import org.springframework.data.redis.cache.RedisCacheManager;
import org.springframework.data.redis.cache.RedisCacheWriter;
import org.springframework.data.redis.connection.RedisConnectionFactory;
import org.springframework.scheduling.concurrent.CustomizableThreadFactory;
import org.springframework.util.ReflectionUtils;

/** Finds the servers of Spring Data Redis's caches, and runs a {@link RedisSweep} for each. */
final class RedisCaches implements EvictionLog.Store, SmartLifecycle {
    private static final long SWEEP_MS = 500;
    private static final Set<String> EVICTIONS = Set.of("evict", "evictIfPresent", "clear", "invalidate");

    private final ListableBeanFactory beans;
    private final Map<RedisConnectionFactory, RedisSweep> sweeps = new ConcurrentHashMap<>();
    /** Null unless it runs. */
    private volatile ScheduledExecutorService timer;

    RedisCaches(ListableBeanFactory beans) {
        this.beans = beans;
    }

    /** A writer has no getter for it. */
    private static Optional<RedisConnectionFactory> findServer(Object writer) {
        DirectFieldAccessor fields = writer instanceof RedisCacheWriter ? new DirectFieldAccessor(writer) : null;
        return fields != null && fields.isReadableProperty("connectionFactory")
                && fields.getPropertyValue("connectionFactory") instanceof RedisConnectionFactory server
                ? Optional.of(server) : Optional.empty();
    }

    private static void probe() {
        if (ReflectionUtils.findField(RedisCacheManager.class, "cacheWriter") == null
                || ReflectionUtils.findMethod(RedisCache.class, "createCacheKey", Object.class) == null
                || ReflectionUtils.findMethod(RedisCache.class, "serializeCacheKey", String.class) == null) {
            throw Libraries.unsupported("this Spring Data Redis", "3.5 to 4.2", "the members that lead to its keys");
        }
    }

    private static Object unwrap(Object bean) {
        Object target = bean instanceof TransactionAwareCacheDecorator aware ? aware.getTargetCache()
                : AopProxyUtils.getSingletonTarget(bean);
        return target == null ? bean : unwrap(target);
    }

    /** Other wrappers, and subclasses with evictions of their own, may use other keys. */
    @Override
    public Optional<EvictionLog> open(Cache cache, UUID xid) {
        return unwrap(cache) instanceof RedisCache redis && Stream.of(redis.getClass().getMethods()).allMatch(each ->
                !EVICTIONS.contains(each.getName()) || each.getDeclaringClass().isAssignableFrom(RedisCache.class))
                ? findServer(redis.getNativeCache()).map(server -> new RedisEvictionLog(server, redis, xid))
                : Optional.empty();
    }

    @Override
    public String findPrefix(Cache cache) {
        return unwrap(cache) instanceof RedisCache redis ? RedisEvictionLog.createKey(redis, "") : "";
    }

    @Override
    public void watch(Cache cache) {
        if (unwrap(cache) instanceof RedisCache redis) {
            findServer(redis.getNativeCache()).ifPresent(this::watch);
        }
    }

    private void watch(RedisConnectionFactory server) {
        RedisSweep sweep = new RedisSweep(server, () -> beans.getBean(Verdict.class));
        if (sweeps.putIfAbsent(server, sweep) == null && isRunning()) {
            sweep.run();
        }
    }

    @Override
    public void start() {
        VerdictProperties properties = beans.getBean(VerdictProperties.class);
        if (!properties.defersCaches() || properties.testMode()) {
            return;
        }
        for (CacheManager each : beans.getBeansOfType(CacheManager.class, false, true).values()) {
            if (unwrap(each) instanceof RedisCacheManager redis) {
                probe();
                findServer(new DirectFieldAccessor(redis).getPropertyValue("cacheWriter")).ifPresent(this::watch);
            }
        }
        Runnable sweepAll = () -> sweeps.values().forEach(RedisSweep::run);
        sweepAll.run();
        CustomizableThreadFactory threads = new CustomizableThreadFactory("verdict-evictions-");
        threads.setDaemon(true);
        timer = Executors.newSingleThreadScheduledExecutor(threads);
        timer.scheduleWithFixedDelay(sweepAll, SWEEP_MS, SWEEP_MS, TimeUnit.MILLISECONDS);
    }

    @Override
    public void stop() {
        if (timer != null) {
            timer.shutdownNow();
            timer = null;
        }
    }

    @Override
    public boolean isRunning() {
        return timer != null;
    }

    /** After the connection factories, and before the web server. */
    @Override
    public int getPhase() {
        return 1;
    }
}
