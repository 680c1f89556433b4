package dev.verdict.spring.internal.caches;

import dev.verdict.RefusedException;
import dev.verdict.Verdict;
import dev.verdict.spring.internal.caches.RedisEvictionLog.Entry;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.TransactionStatus;
import java.lang.System.Logger;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.UUID;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import org.springframework.data.redis.cache.BatchStrategies;
import org.springframework.data.redis.connection.RedisClusterConnection;
import org.springframework.data.redis.connection.RedisConnection;
import org.springframework.data.redis.connection.RedisConnectionFactory;

/** Repeats the evictions that are still in the {@link RedisEvictionLog} of one server after their outcome. */
public final class RedisSweep {
    // Logging configurations use this name, which has no `internal`.
    private static final Logger LOG = System.getLogger("dev.verdict.spring.RedisSweep");
    private static final long OVER = Long.MAX_VALUE;

    private final RedisConnectionFactory server;
    private final Supplier<Verdict> client;
    /** By transaction: its {@linkplain #readProgress progress} at the last sweep, and at its last evictions. */
    private final Map<UUID, Long> seen = new HashMap<>();
    private final Map<UUID, Long> evicted = new HashMap<>();
    private boolean hasRun;
    private boolean hasWarned;

    public RedisSweep(RedisConnectionFactory server, Supplier<Verdict> client) {
        this.server = server;
        this.client = client;
    }

    public synchronized void run() {
        RuntimeException failure = null;
        try {
            Map<UUID, List<Entry>> logs = readLogs();
            seen.keySet().retainAll(logs.keySet());
            evicted.keySet().retainAll(logs.keySet());
            for (UUID xid : logs.keySet()) {
                try {
                    settle(xid, logs.get(xid));
                } catch (RefusedException error) {
                    failure = error;
                }
            }
        } catch (RuntimeException error) {
            failure = error;
        }
        if (failure != null && !hasWarned && !Thread.currentThread().isInterrupted()) {
            LOG.log(Logger.Level.WARNING, "could not finish the evictions in Redis, will keep trying", failure);
        }
        hasWarned = failure != null;
        hasRun = true;
    }

    private Map<UUID, List<Entry>> readLogs() {
        try (RedisConnection connection = server.getConnection()) {
            return connection.setCommands().sMembers(RedisEvictionLog.SET).stream().map(Entry::parse)
                    .flatMap(Optional::stream).collect(Collectors.groupingBy(Entry::xid));
        }
    }

    /** A live instance has until the next sweep, or this would remove the values that it has just put. */
    private void settle(UUID xid, List<Entry> entries) {
        long progress = readProgress(xid);
        boolean isLeft = Objects.equals(seen.put(xid, progress), progress) || !hasRun;
        if (!isLeft || progress != OVER && progress <= evicted.getOrDefault(xid, 0L)) {
            return;
        }
        try (RedisConnection connection = server.getConnection()) {
            for (Entry each : entries) {
                if (each.isPattern()) {
                    // Not every driver can scan a Redis Cluster.
                    (connection instanceof RedisClusterConnection ? BatchStrategies.keys() : BatchStrategies.scan(1000))
                            .cleanCache(connection, "", each.key());
                } else {
                    connection.keyCommands().del(each.key());
                }
                if (progress == OVER) {
                    connection.setCommands().sRem(RedisEvictionLog.SET, each.member());
                }
            }
        }
        evicted.put(xid, progress);
    }

    /** It grows with each settled branch, so a database that is down does not hold up the others' caches. */
    private long readProgress(UUID xid) {
        TransactionStatus status = client.get().get(xid);
        return switch (status.getState()) {
            case ENDED, EXPIRED -> OVER;
            case DECIDED -> status.getBranchesList().stream()
                    .filter(each -> each.getSettlement() != Settlement.SETTLEMENT_UNSPECIFIED).count();
            default -> 0;
        };
    }
}
