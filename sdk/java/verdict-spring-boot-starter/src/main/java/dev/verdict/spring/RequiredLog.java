package dev.verdict.spring;

import jakarta.transaction.TransactionSynchronizationRegistry;
import java.util.List;
import java.util.Optional;
import java.util.function.Consumer;
import org.springframework.cache.Cache;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.util.PatternMatchUtils;

/** Refuses a request whose evictions could not be repeated: by another thread, or by another instance. */
final class RequiredLog implements EvictionLog {
    private static final List<String> IN_PROCESS = List.of("java.util.", "com.github.benmanes.caffeine.",
            "com.google.common.", "org.cache2k.", "org.ehcache.", "org.springframework.cache.support.NoOpCache",
            "org.springframework.util.");

    private final Cache cache;
    private final Optional<EvictionLog> log;
    private final boolean isNeeded;
    private final TransactionSynchronizationRegistry registry;
    private final Runnable prefixCheck;
    private boolean hasCheckedPrefix;

    RequiredLog(Cache cache, Optional<EvictionLog> log, List<String> expiring,
            TransactionSynchronizationRegistry registry, Runnable prefixCheck) {
        this.cache = cache;
        this.log = log;
        this.prefixCheck = prefixCheck;
        this.registry = registry;
        isNeeded = canStayOutdated(cache.getNativeCache(), cache.getName(), expiring);
    }

    /** {@code store} is an object of the cache's library, or null. */
    static boolean canStayOutdated(Object store, String name, List<String> expiring) {
        return (store == null || IN_PROCESS.stream().noneMatch(store.getClass().getName()::startsWith))
                && !PatternMatchUtils.simpleMatch(expiring.toArray(String[]::new), name);
    }

    static String describeRisk(String name) {
        return "the cache " + name + " can stay outdated if this service dies: give it a time to live and name it in "
                + "verdict.expiring-caches";
    }

    @Override
    public void addKey(Object key) {
        add(each -> each.addKey(key));
    }

    @Override
    public void addPattern(String pattern) {
        add(each -> each.addPattern(pattern));
    }

    private void add(Consumer<EvictionLog> addition) {
        requirePrefixToFollow();
        try {
            if (isNeeded) {
                addition.accept(log.orElseThrow(() -> new IllegalStateException("its kind has no such list")));
            }
        } catch (RuntimeException error) {
            throw refuse(new IllegalStateException(describeRisk(cache.getName()) + ", or let it list its evictions ("
                    + NestedExceptionUtils.getMostSpecificCause(error).getMessage() + ")", error));
        }
    }

    private void requirePrefixToFollow() {
        try {
            if (!hasCheckedPrefix) {
                prefixCheck.run();
                hasCheckedPrefix = true;
            }
        } catch (RuntimeException error) {
            throw refuse(error);
        }
    }

    /** A CacheErrorHandler may drop the error. */
    private RuntimeException refuse(RuntimeException error) {
        DeferredListeners.refuse(registry, error);
        return error;
    }

    @Override
    public void discard() {
        log.ifPresent(EvictionLog::discard);
    }
}
