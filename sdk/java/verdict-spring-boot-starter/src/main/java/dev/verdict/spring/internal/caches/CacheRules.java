package dev.verdict.spring.internal.caches;

import java.util.List;
import org.springframework.util.PatternMatchUtils;

/** What holds for Spring's caches and for Hibernate's in a called service. */
public final class CacheRules {
    public static final String MUST_CHOOSE = "set verdict.defer-caches=true, so that caches keep no work that a "
            + "caller rolls back, or false if they hold nothing from a transaction";
    private static final List<String> IN_PROCESS = List.of("java.util.", "com.github.benmanes.caffeine.",
            "com.google.common.", "org.cache2k.", "org.ehcache.", "org.springframework.cache.support.NoOpCache",
            "org.springframework.util.");

    private CacheRules() {
    }

    /** {@code store} is an object of the cache's library, or null. */
    public static boolean canStayOutdated(Object store, String name, List<String> expiring) {
        return (store == null || IN_PROCESS.stream().noneMatch(store.getClass().getName()::startsWith))
                && !PatternMatchUtils.simpleMatch(expiring.toArray(String[]::new), name);
    }

    public static String describeRisk(String name) {
        return "the cache " + name + " can stay outdated if this service dies: give it a time to live and name it in "
                + "verdict.expiring-caches";
    }
}
