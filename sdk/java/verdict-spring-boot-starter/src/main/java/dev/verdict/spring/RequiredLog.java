package dev.verdict.spring;

import dev.verdict.spring.internal.caches.CacheRules;
import dev.verdict.spring.internal.caches.EvictionLog;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.util.List;
import java.util.Optional;
import java.util.function.Consumer;
import org.springframework.cache.Cache;
import org.springframework.core.NestedExceptionUtils;

/** Refuses a request whose evictions could not be repeated: by another thread, or by another instance. */
final class RequiredLog implements EvictionLog {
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
        isNeeded = CacheRules.canStayOutdated(cache.getNativeCache(), cache.getName(), expiring);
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
            throw refuse(new IllegalStateException(CacheRules.describeRisk(cache.getName())
                    + ", or let it list its evictions ("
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
