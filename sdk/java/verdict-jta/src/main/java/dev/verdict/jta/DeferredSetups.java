package dev.verdict.jta;

import java.sql.SQLException;
import java.util.ArrayDeque;
import java.util.Queue;

/** The setups of databases that wait for the application's migrations. */
final class DeferredSetups {
    @FunctionalInterface
    interface Setup {
        void run() throws SQLException;
    }

    private final Queue<Setup> waiting = new ArrayDeque<>();
    private boolean defers;

    DeferredSetups(boolean defers) {
        this.defers = defers;
    }

    void runOrDefer(Setup setup) throws SQLException {
        synchronized (this) {
            if (defers) {
                waiting.add(setup);
                return;
            }
        }
        setup.run();
    }

    synchronized void runAll() throws SQLException {
        defers = false;
        while (!waiting.isEmpty()) {
            waiting.remove().run();
        }
    }
}
