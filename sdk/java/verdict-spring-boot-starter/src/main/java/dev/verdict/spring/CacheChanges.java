package dev.verdict.spring;

import jakarta.transaction.Status;
import java.lang.System.Logger;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Supplier;
import org.springframework.cache.Cache;
import org.springframework.cache.Cache.ValueWrapper;
import org.springframework.cache.support.SimpleValueWrapper;

/**
 * What a request in its caller's transaction has done to one cache. The request sees its own values, and the cache gets
 * them after a commit. An entry that they replace is removed at once, because the service may die before the outcome,
 * and again at the outcome, because another request may have loaded the old value since.
 */
final class CacheChanges {
    /** Equal for all wrappers of one cache. Native caches are compared by identity, because some are maps. */
    record Id(Cache cache, Map<Object, Object> tenants) {
        boolean isOf(Cache other) {
            return cache.getName().equals(other.getName()) && cache.getNativeCache() == other.getNativeCache();
        }

        @Override
        public boolean equals(Object other) {
            return other instanceof Id id && isOf(id.cache) && tenants.equals(id.tenants);
        }

        @Override
        public int hashCode() {
            return cache.getName().hashCode();
        }
    }

    private static final class Entry {
        private ValueWrapper value;
        /** False if the request has only missed the key, and then loaded it. */
        private boolean isChange;
        /** Somebody else has changed the key since, and either value may be the newer one. */
        private volatile boolean isOutdated;
    }

    private final Id id;
    private final Cache cache;
    private final Set<CacheChanges> pending;
    private final Map<Object, Entry> entries = new ConcurrentHashMap<>();
    private boolean isCleared;
    private boolean hasCommitted;
    private boolean isCallingCache;

    CacheChanges(Id id, Set<CacheChanges> pending) {
        this.id = id;
        this.pending = pending;
        cache = id.cache;
    }

    /** If one cache manager wraps another, the call passes a second proxy. */
    boolean isCallingCache() {
        return isCallingCache;
    }

    private <T> T callCache(Supplier<T> call) {
        isCallingCache = true;
        try {
            return call.get();
        } finally {
            isCallingCache = false;
        }
    }

    /** Whether the shared entry may be older than the request's work. */
    boolean hides(Object key) {
        return isCleared || entries.containsKey(key);
    }

    private Entry entry(Object key) {
        return entries.computeIfAbsent(key, absent -> new Entry());
    }

    ValueWrapper get(Object key) {
        ValueWrapper shared = hides(key) ? null : callCache(() -> cache.get(key));
        return shared != null ? shared : entry(key).value;
    }

    Object get(Object key, Class<?> type) {
        ValueWrapper found = get(key);
        Object value = found == null ? null : found.get();
        if (value != null && type != null && !type.isInstance(value)) {
            throw new IllegalStateException("the cached value is not of the type " + type.getName());
        }
        return value;
    }

    Object get(Object key, Callable<?> loader) {
        ValueWrapper found = get(key);
        if (found != null) {
            return found.get();
        }
        try {
            Object value = loader.call();
            put(key, value);
            return value;
        } catch (Exception error) {
            throw new Cache.ValueRetrievalException(key, loader, error);
        }
    }

    Void put(Object key, Object value) {
        if (!entries.containsKey(key) || entry(key).value != null) {
            evict(key);
        }
        entry(key).value = new SimpleValueWrapper(value);
        return null;
    }

    /** Applications use it as a lock, so it cannot wait. A rollback removes the entry. */
    ValueWrapper putIfAbsent(Object key, Object value) {
        Entry own = entries.get(key);
        ValueWrapper present = own != null && own.value != null ? own.value
                : callCache(() -> cache.putIfAbsent(key, value));
        if (present == null) {
            entry(key).isChange = true;
            entry(key).value = new SimpleValueWrapper(value);
        }
        return present;
    }

    boolean evict(Object key) {
        Entry entry = entry(key);
        boolean wasPresent = entry.value != null;
        entry.isChange = true;
        entry.value = null;
        return callCache(() -> cache.evictIfPresent(key)) || wasPresent;
    }

    boolean clear() {
        isCleared = true;
        entries.clear();
        return callCache(cache::invalidate);
    }

    void outdate(Id changed, Object key) {
        Entry entry = id.equals(changed) ? entries.get(key) : null;
        if (entry != null) {
            entry.isOutdated = true;
        }
    }

    void outdateAll(Cache cleared) {
        if (id.isOf(cleared)) {
            entries.values().forEach(entry -> entry.isOutdated = true);
        }
    }

    void setOutcome(int status) {
        hasCommitted = status == Status.STATUS_COMMITTED;
    }

    void apply() {
        pending.remove(this);
        if (isCleared) {
            pending.forEach(each -> each.outdateAll(cache));
            attempt(cache::invalidate);
        }
        entries.forEach((key, entry) -> {
            boolean isStored = hasCommitted && entry.value != null;
            if (entry.isChange) {
                pending.forEach(each -> each.outdate(id, key));
            }
            if (entry.isChange || isStored && entry.isOutdated) {
                attempt(() -> cache.evictIfPresent(key));
            }
            if (isStored && !entry.isOutdated) {
                attempt(() -> cache.put(key, entry.value.get()));
            }
        });
    }

    private void attempt(Runnable change) {
        try {
            change.run();
        } catch (RuntimeException error) {
            System.getLogger(CacheChanges.class.getName()).log(Logger.Level.ERROR,
                    "could not update the cache " + cache.getName() + " after the caller's outcome", error);
        }
    }
}
