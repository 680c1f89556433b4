package dev.verdict.spring.internal.caches;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import java.lang.reflect.Method;
import java.util.HashSet;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.springframework.data.redis.cache.RedisCache;
import org.springframework.data.redis.connection.RedisConnection;
import org.springframework.data.redis.connection.RedisConnectionFactory;
import org.springframework.util.ReflectionUtils;

/** A request's members of a set in the cache's own Redis. They have Redis's keys, which no thread's tenant changes. */
public final class RedisEvictionLog implements EvictionLog {
    static final byte[] SET = "verdict:evictions".getBytes(ISO_8859_1);

    /** The member is "XID REQUEST key KEY" or "XID REQUEST pattern PATTERN". */
    record Entry(UUID xid, boolean isPattern, byte[] key, byte[] member) {
        private static final Pattern FORM = Pattern.compile(
                "(?s)(\\p{XDigit}{8}(?:-\\p{XDigit}{4}){3}-\\p{XDigit}{12}) \\S+ (key|pattern) (.*)");

        static Optional<Entry> parse(byte[] member) {
            return Optional.of(FORM.matcher(new String(member, ISO_8859_1))).filter(Matcher::matches)
                    .map(parts -> new Entry(UUID.fromString(parts.group(1)), parts.group(2).equals("pattern"),
                            parts.group(3).getBytes(ISO_8859_1), member));
        }
    }

    private final RedisConnectionFactory server;
    private final RedisCache cache;
    private final String request;
    private final Set<String> members = new HashSet<>();

    public RedisEvictionLog(RedisConnectionFactory server, RedisCache cache, UUID xid) {
        this.server = server;
        this.cache = cache;
        request = xid + " " + UUID.randomUUID();
    }

    @Override
    public void addKey(Object key) {
        add(" key ", (byte[]) callCache(cache, "serializeCacheKey", String.class, createKey(cache, key)));
    }

    /** The cache does not serialize a pattern as it does a key. */
    @Override
    public void addPattern(String pattern) {
        add(" pattern ",
                cache.getCacheConfiguration().getConversionService().convert(createKey(cache, pattern), byte[].class));
    }

    public static String createKey(RedisCache cache, Object key) {
        return (String) callCache(cache, "createCacheKey", Object.class, key);
    }

    /** These methods are for subclasses. */
    private static Object callCache(RedisCache cache, String name, Class<?> type, Object argument) {
        Method method = ReflectionUtils.findMethod(RedisCache.class, name, type);
        ReflectionUtils.makeAccessible(method);
        return ReflectionUtils.invokeMethod(method, cache, argument);
    }

    private void add(String kind, byte[] key) {
        String member = request + kind + new String(key, ISO_8859_1);
        members.add(member);
        try (RedisConnection connection = server.getConnection()) {
            connection.setCommands().sAdd(SET, member.getBytes(ISO_8859_1));
        }
    }

    @Override
    public void discard() {
        if (!members.isEmpty()) {
            try (RedisConnection connection = server.getConnection()) {
                connection.setCommands().sRem(SET,
                        members.stream().map(each -> each.getBytes(ISO_8859_1)).toArray(byte[][]::new));
            }
        }
    }
}
