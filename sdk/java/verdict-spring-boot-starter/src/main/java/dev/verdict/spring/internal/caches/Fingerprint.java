package dev.verdict.spring.internal.caches;

import java.lang.reflect.Array;
import java.lang.reflect.Modifier;
import java.util.ArrayDeque;
import java.util.Collection;
import java.util.Collections;
import java.util.Deque;
import java.util.IdentityHashMap;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.function.Consumer;
import java.util.stream.IntStream;
import org.springframework.util.ReflectionUtils;

/** A hash of all that an object refers to, to notice a change. It reads fields, and not getters. */
final class Fingerprint {
    private static final int MAX_OBJECTS = 1_000_000;
    private static final Object NULL = new Object();

    private Fingerprint() {
    }

    /** Empty if the object is too large, or one of its collections cannot be read. */
    static Optional<Long> of(Object root) {
        try {
            return compute(root);
        } catch (RuntimeException unreadable) {
            return Optional.empty();
        }
    }

    private static Optional<Long> compute(Object root) {
        Set<Object> seen = Collections.newSetFromMap(new IdentityHashMap<>());
        Deque<Object> left = new ArrayDeque<>();
        Consumer<Object> visit = each -> left.add(each == null ? NULL : each);
        visit.accept(root);
        long hash = 0;
        while (!left.isEmpty()) {
            if (seen.size() > MAX_OBJECTS) {
                return Optional.empty();
            }
            Object next = left.remove();
            int before = left.size();
            hash = hash * 1_000_003 + (isOpaque(next) ? hashOpaque(next) : System.identityHashCode(next));
            if (!isOpaque(next) && seen.add(next)) {
                visitParts(next, visit);
            }
            hash = hash * 31 + left.size() - before;
        }
        return Optional.of(hash);
    }

    private static boolean isOfJdk(Object value) {
        return value.getClass().getName().startsWith("java");
    }

    private static boolean isOpaque(Object value) {
        return isOfJdk(value) && !(value instanceof Collection || value instanceof Map || value instanceof Optional);
    }

    /** A StringBuilder or an AtomicLong keeps its hash code when it changes. */
    private static long hashOpaque(Object value) {
        return value instanceof CharSequence || value instanceof Number
                ? value.toString().chars().asLongStream().reduce(1, (hash, each) -> hash * 1_000_003 + each)
                : value.hashCode();
    }

    private static void visitParts(Object value, Consumer<Object> visit) {
        if (value.getClass().isArray()) {
            IntStream.range(0, Array.getLength(value)).forEach(index -> visit.accept(Array.get(value, index)));
        } else if (isOfJdk(value) && value instanceof Collection<?> elements) {
            elements.forEach(visit);
        } else if (isOfJdk(value) && value instanceof Map<?, ?> entries) {
            entries.keySet().forEach(visit);
            entries.values().forEach(visit);
        } else if (value instanceof Optional<?> optional) {
            optional.ifPresent(visit);
        } else {
            ReflectionUtils.doWithFields(value.getClass(), field -> visit.accept(field.get(value)),
                    field -> (field.getModifiers() & (Modifier.STATIC | Modifier.TRANSIENT)) == 0
                            && field.trySetAccessible());
        }
    }
}
