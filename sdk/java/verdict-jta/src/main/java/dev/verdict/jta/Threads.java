package dev.verdict.jta;

import java.util.concurrent.ThreadFactory;

/** Background threads. They do not keep the JVM alive. */
final class Threads {
    private Threads() {
    }

    static ThreadFactory named(String name) {
        return task -> {
            Thread thread = new Thread(task, "verdict-" + name);
            thread.setDaemon(true);
            return thread;
        };
    }
}
