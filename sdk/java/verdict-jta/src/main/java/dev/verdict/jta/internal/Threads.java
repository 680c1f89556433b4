package dev.verdict.jta.internal;

import java.util.concurrent.ThreadFactory;

/** Background threads. They do not keep the JVM alive. */
public final class Threads {
    private Threads() {
    }

    public static ThreadFactory named(String name) {
        return task -> {
            // Inherited thread-locals would show one request's user or tenant to the callbacks of later requests.
            Thread thread = new Thread(null, task, "verdict-" + name, 0, false);
            thread.setContextClassLoader(Thread.currentThread().getContextClassLoader());
            thread.setDaemon(true);
            return thread;
        };
    }
}
