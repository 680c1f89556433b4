package dev.verdict.internal;

/** The threads of this library, which keep no program from ending. */
public final class Threads {
    private Threads() {
    }

    public static Thread daemon(String name, Runnable task) {
        Thread thread = new Thread(task, name);
        thread.setDaemon(true);
        return thread;
    }
}
