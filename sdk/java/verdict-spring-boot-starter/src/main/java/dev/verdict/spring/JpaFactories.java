package dev.verdict.spring;

import java.util.List;
import java.util.Objects;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;
import java.util.stream.Stream;

/** The entity manager factories of an application with Hibernate. Asking Spring for them would create the lazy ones. */
final class JpaFactories {
    private record Factory(Supplier<Object> object, BooleanSupplier isStarting) {
    }

    private final List<Factory> factories = new CopyOnWriteArrayList<>();

    /** It supplies null until it is initialized. After that it may still start in the background. */
    void add(Supplier<Object> factory, BooleanSupplier isStarting) {
        factories.add(new Factory(factory, isStarting));
    }

    List<Object> all() {
        return objects(factories.stream());
    }

    /** Using one of the others blocks until it has started. */
    List<Object> started() {
        return objects(factories.stream().filter(each -> !each.isStarting.getAsBoolean()));
    }

    private static List<Object> objects(Stream<Factory> chosen) {
        return chosen.map(each -> each.object.get()).filter(Objects::nonNull).toList();
    }
}
