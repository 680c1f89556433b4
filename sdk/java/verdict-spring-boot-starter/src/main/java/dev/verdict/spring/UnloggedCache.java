package dev.verdict.spring;

import jakarta.transaction.TransactionSynchronizationRegistry;
import java.util.List;
import org.springframework.cache.Cache;
import org.springframework.util.PatternMatchUtils;

/** Refuses a request's evictions from a cache that may outlive the service, and that has no log for them. */
record UnloggedCache(Cache cache, TransactionSynchronizationRegistry registry) implements EvictionLog {
    private static final List<String> IN_PROCESS = List.of("java.util.", "com.github.benmanes.caffeine.",
            "com.google.common.", "org.cache2k.", "org.ehcache.", "org.springframework.cache.support.NoOpCache",
            "org.springframework.util.");

    static EvictionLog of(Cache cache, List<String> expiring, TransactionSynchronizationRegistry registry) {
        Object store = cache.getNativeCache();
        boolean isInProcess = store != null && IN_PROCESS.stream().anyMatch(store.getClass().getName()::startsWith);
        return isInProcess || PatternMatchUtils.simpleMatch(expiring.toArray(String[]::new), cache.getName())
                ? NONE : new UnloggedCache(cache, registry);
    }

    @Override
    public void addKey(Object key) {
        IllegalStateException error = new IllegalStateException("the cache " + cache.getName() + " may keep outdated "
                + "entries if this service dies before its caller commits: give them a time to live, and name it in "
                + "verdict.expiring-caches");
        // A CacheErrorHandler may drop the error.
        DeferredListeners.refuse(registry, error);
        throw error;
    }

    @Override
    public void addPattern(String pattern) {
        addKey(pattern);
    }
}
