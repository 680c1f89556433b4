package dev.verdict.servers;

import java.time.Duration;
import java.util.concurrent.Callable;

/** Waits for a condition. Only a failing test waits for the whole limit. */
public final class Await {
    private static final Duration LIMIT = Duration.ofSeconds(90);

    private Await() {
    }

    /** An exception counts as false. */
    public static void until(String what, Callable<Boolean> condition) throws InterruptedException {
        long started = System.nanoTime();
        Exception last = null;
        while (System.nanoTime() - started < LIMIT.toNanos()) {
            try {
                if (condition.call()) {
                    return;
                }
            } catch (Exception error) {
                last = error;
            }
            Thread.sleep(50);
        }
        throw new AssertionError("timed out waiting until " + what, last);
    }
}
