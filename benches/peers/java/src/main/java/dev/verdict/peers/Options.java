package dev.verdict.peers;

import java.net.URI;
import java.time.Duration;
import java.util.HashMap;
import java.util.Map;

/** The arguments that {@code measure.py} gives to a driver, as pairs of a name and a value. */
final class Options {
    private final Map<String, String> values = new HashMap<>();

    Options(String[] arguments) {
        for (int at = 0; at < arguments.length; at += 2) {
            values.put(arguments[at], arguments[at + 1]);
        }
    }

    /** Empty if it is missing. */
    String get(String name) {
        return values.getOrDefault(name, "");
    }

    int threads() {
        return Integer.parseInt(get("--clients"));
    }

    long nanos(String name) {
        return Duration.parse("PT" + get(name)).toNanos();
    }

    /** The account that this thread debits. */
    int payer(int thread) {
        return get("--work").endsWith("-hot") ? 0 : thread;
    }

    /** {@code kind} is JDBC's name of the product. */
    String jdbcUrl(String kind, String name) {
        URI uri = URI.create(get(name));
        return "jdbc:" + kind + "://" + uri.getHost() + ":" + uri.getPort() + uri.getPath()
                + "?user=" + uri.getUserInfo();
    }
}
