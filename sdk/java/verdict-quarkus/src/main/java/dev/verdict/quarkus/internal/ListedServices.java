package dev.verdict.quarkus.internal;

import dev.verdict.jta.internal.ServiceNames;
import dev.verdict.quarkus.VerdictConfig;
import java.util.List;

/**
 * The entries of {@code verdict.services}. A client may be built and used before Quarkus has its properties, as in a
 * static field. So the list is empty until just before the first transaction, and clients read it for each call.
 */
public final class ListedServices {
    private static volatile List<String> entries = List.of();

    private ListedServices() {
    }

    static void load(VerdictConfig config) {
        entries = config.testMode() ? List.of() : config.services().orElse(List.of());
    }

    public static boolean hasClient(String name) {
        return entries.contains(name);
    }

    /** {@code address} is a host, with or without a port. */
    public static boolean hasAddress(String address) {
        return ServiceNames.isListed(entries, address);
    }
}
