package dev.verdict.spring.internal.caches;

import dev.verdict.jta.internal.AfterReply.Need;
import jakarta.transaction.Status;
import java.lang.System.Logger;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;
import org.springframework.cache.Cache;
import org.springframework.cache.Cache.ValueWrapper;
import org.springframework.cache.support.SimpleValueWrapper;

/**
 * What a request in its caller's transaction has done to one cache. The request sees its own values, and the cache gets
 * them after a commit. An entry that they replace is removed at once, and again at the outcome, because another request
 * may have loaded the old value since.
 */
public final class CacheChanges {
    // Logging configurations use this name, which has no `internal`.
    private static final Logger LOG = System.getLogger("dev.verdict.spring.CacheChanges");

    /** Equal for all wrappers of one cache. Native caches are compared by identity, because some are maps. */
    public record Id(Cache cache, Map<Object, Object> tenants, String prefix) {
        boolean isOf(Cache other) {
            return cache.getName().equals(other.getName()) && cache.getNativeCache() == other.getNativeCache();
        }

        @Override
        public boolean equals(Object other) {
            return other instanceof Id id && isOf(id.cache) && tenants.equals(id.tenants) && prefix.equals(id.prefix);
        }

        @Override
        public int hashCode() {
            return cache.getName().hashCode();
        }
    }

    /** Without a value, it only removes the entry. Another thread takes the value away if it changes the key too. */
    private record Change(ValueWrapper value, Optional<Long> fingerprint) {
        static final Change REMOVAL = new Change(null, Optional.empty());

        static Change to(Object value) {
            return new Change(new SimpleValueWrapper(value), Fingerprint.of(value));
        }

        boolean isUnchanged() {
            return fingerprint.isPresent() && fingerprint.equals(Fingerprint.of(value.get()));
        }
    }

    private final Id id;
    private final Cache cache;
    private final EvictionLog log;
    private final Set<CacheChanges> pending;
    private final BooleanSupplier mayHaveWritten;
    private final Map<Object, Change> changes = new ConcurrentHashMap<>();
    private final Set<Object> missed = new HashSet<>();
    /** They are in the cache already, and a rollback removes them. */
    private final Set<Object> stored = new HashSet<>();
    private final List<Supplier<?>> clears = new ArrayList<>();
    private boolean hasCommitted;
    private boolean hasFailed;
    private boolean isCallingCache;

    public CacheChanges(Id id, EvictionLog log, Set<CacheChanges> pending, BooleanSupplier mayHaveWritten) {
        this.id = id;
        this.log = log;
        this.pending = pending;
        this.mayHaveWritten = mayHaveWritten;
        cache = id.cache;
    }

    /** If one cache manager wraps another, the call passes a second proxy. */
    public boolean isCallingCache() {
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
    public boolean hides(Object key) {
        return !clears.isEmpty() || changes.containsKey(key);
    }

    public ValueWrapper get(Object key) {
        ValueWrapper found = hides(key) ? changes.getOrDefault(key, Change.REMOVAL).value
                : callCache(() -> cache.get(key));
        if (found == null) {
            missed.add(key);
        }
        return found;
    }

    public Object get(Object key, Class<?> type) {
        ValueWrapper found = get(key);
        Object value = found == null ? null : found.get();
        if (value != null && type != null && !type.isInstance(value)) {
            throw new IllegalStateException("the cached value is not of the type " + type.getName());
        }
        return value;
    }

    public Object get(Object key, Callable<?> loader) {
        ValueWrapper found = get(key);
        if (found != null) {
            return found.get();
        }
        Object value;
        try {
            value = loader.call();
        } catch (Exception error) {
            throw new Cache.ValueRetrievalException(key, loader, error);
        }
        put(key, value, () -> true);
        return value;
    }

    /**
     * A loaded value cannot wait: no lock protects its rows, and another instance's eviction would go unnoticed. So it
     * is stored at once if it has only committed data, and otherwise dropped, if it can be loaded again.
     */
    public Void put(Object key, Object value, BooleanSupplier canBeLoadedAgain) {
        boolean wasMissed = missed.remove(key);
        if (wasMissed && !hides(key) && !mayHaveWritten.getAsBoolean()) {
            stored.add(key);
            callCache(() -> {
                cache.put(key, value);
                return null;
            });
        } else if (wasMissed && canBeLoadedAgain.getAsBoolean()) {
            changes.put(key, Change.REMOVAL);
        } else {
            evict(key);
            changes.put(key, Change.to(value));
        }
        return null;
    }

    /** Applications use it as a lock, so it cannot wait. */
    public ValueWrapper putIfAbsent(Object key, Object value) {
        ValueWrapper own = changes.getOrDefault(key, Change.REMOVAL).value;
        ValueWrapper present = own != null ? own : callCache(() -> cache.putIfAbsent(key, value));
        if (present == null) {
            stored.add(key);
            if (hides(key)) {
                changes.put(key, Change.to(value));
            }
        }
        return present;
    }

    public boolean evict(Object key) {
        Change last = changes.put(key, Change.REMOVAL);
        // If the cache is down, the application's error handler decides, as it would without a caller.
        boolean wasPresent = callCache(() -> cache.evictIfPresent(key));
        log.addKey(key);
        return wasPresent || last != null && last.value != null;
    }

    /** The call may clear only a part, and the request cannot tell which. */
    public Object clear(String pattern, Supplier<?> call) {
        clears.add(call);
        outdateAll(cache);
        Object result = callCache(call);
        log.addPattern(pattern);
        return result;
    }

    public void outdate(Id changed, Object key) {
        if (id.equals(changed)) {
            changes.replace(key, Change.REMOVAL);
        }
    }

    public void outdateAll(Cache cleared) {
        if (id.isOf(cleared)) {
            changes.replaceAll((key, change) -> Change.REMOVAL);
        }
    }

    /** The leader's commit would show the rows, and free their locks, while the cache still has old entries. */
    public Need need() {
        if (!changes.isEmpty() || !clears.isEmpty()) {
            return Need.BRANCHES;
        }
        return stored.isEmpty() ? Need.NOTHING : Need.OUTCOME;
    }

    public void setOutcome(int status) {
        hasCommitted = status == Status.STATUS_COMMITTED;
    }

    /** A writer that waits for the request's rows then evicts after these puts. A clear would remove them again. */
    public void putWhileLocked() {
        changes.forEach((key, change) -> {
            if (clears.isEmpty() && change.isUnchanged()) {
                attempt(() -> {
                    pending.stream().filter(each -> each != this).forEach(each -> each.outdate(id, key));
                    cache.put(key, change.value.get());
                    stored.add(key);
                    changes.remove(key);
                });
            }
        });
    }

    public void apply() {
        pending.remove(this);
        for (Supplier<?> clear : clears) {
            pending.forEach(each -> each.outdateAll(cache));
            attempt(clear::get);
        }
        if (!hasCommitted) {
            stored.forEach(key -> attempt(() -> cache.evictIfPresent(key)));
        }
        changes.forEach((key, change) -> attempt(() -> apply(key, change)));
    }

    public void evictAgain() {
        clears.forEach(clear -> attempt(clear::get));
        changes.keySet().forEach(key -> attempt(() -> cache.evictIfPresent(key)));
    }

    public void discardLog() {
        if (!hasFailed) {
            attempt(log::discard);
        }
    }

    private void apply(Object key, Change change) {
        pending.forEach(each -> each.outdate(id, key));
        cache.evictIfPresent(key);
        if (!hasCommitted || change.value == null) {
            return;
        }
        if (change.isUnchanged()) {
            cache.put(key, change.value.get());
        } else {
            LOG.log(Logger.Level.WARNING, "did not store a value in the cache " + cache.getName()
                    + ", because the object may have changed after it was put there");
        }
    }

    private void attempt(Runnable change) {
        try {
            change.run();
        } catch (RuntimeException error) {
            hasFailed = true;
            LOG.log(Logger.Level.ERROR,
                    "could not update the cache " + cache.getName() + " after the caller's outcome", error);
        }
    }
}
