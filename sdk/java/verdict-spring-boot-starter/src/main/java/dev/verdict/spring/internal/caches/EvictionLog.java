package dev.verdict.spring.internal.caches;

import java.util.Optional;
import java.util.UUID;
import org.springframework.cache.Cache;

/** A request's evictions from a shared cache, for another instance to repeat if this one dies before the outcome. */
public interface EvictionLog {
    /** Keeps the logs of one kind of cache. */
    interface Store {
        /** From now on it repeats what other instances have left for this cache. */
        void watch(Cache cache);

        /** What this thread's keys begin with, as far as known. It may name a tenant. */
        String findPrefix(Cache cache);

        /** Empty if the cache is of another kind. */
        Optional<EvictionLog> open(Cache cache, UUID xid);
    }

    void addKey(Object key);

    void addPattern(String pattern);

    /** This instance has repeated them. */
    void discard();
}
