package dev.verdict;

/** The threads of this library, which keep no program from ending. */
final class Threads {
    private Threads() {
    }

    static Thread daemon(String name, Runnable task) {
        Thread thread = new Thread(task, name);
        thread.setDaemon(true);
        return thread;
    }
}
