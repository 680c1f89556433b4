package dev.verdict.spring.internal;

import java.util.List;
import java.util.Objects;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.Supplier;

/** The entity manager factories of an application with Hibernate. Asking Spring for them would create the lazy ones. */
public final class JpaFactories {
    private final List<Supplier<Object>> factories = new CopyOnWriteArrayList<>();

    /** It supplies null until it is initialized. */
    public void add(Supplier<Object> factory) {
        factories.add(factory);
    }

    public List<Object> all() {
        return factories.stream().map(Supplier::get).filter(Objects::nonNull).toList();
    }
}
