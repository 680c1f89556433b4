package dev.verdict.jta;

import jakarta.transaction.Status;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;

/**
 * See {@link VerdictTransactionManager#retrying}. It watches the transactions that the work begins. If it began one
 * itself, Spring would ignore a method's settings, and call its listeners before the commit.
 */
final class Retrying {
    /** Hibernate runs its id generators in transactions of their own, through this class. */
    private static final String ISOLATED_WORK = ".JtaIsolationDelegate";

    /** One run of the work. {@code endsAt} is the {@link System#nanoTime} of the limit of all attempts, or null. */
    private record Attempt(List<JtaTransaction> begun, Long endsAt) {
        Optional<Duration> timeLeft() {
            return Optional.ofNullable(endsAt).map(end -> Duration.ofNanos(Math.max(0, end - System.nanoTime())));
        }
    }

    private final VerdictTransactionManager manager;
    private final ThreadLocal<Attempt> current = new ThreadLocal<>();

    Retrying(VerdictTransactionManager manager) {
        this.manager = manager;
    }

    /** Shortens the timeout of a new transaction to the time that the thread's attempts have left. */
    Duration limit(Duration timeout) {
        return Optional.ofNullable(current.get()).flatMap(Attempt::timeLeft)
                .filter(left -> left.compareTo(timeout) < 0).orElse(timeout);
    }

    void noticeBegin(JtaTransaction transaction) {
        Attempt attempt = current.get();
        if (attempt != null && !isIdGenerator(attempt)) {
            attempt.begun.add(transaction);
        }
    }

    /** A second run only leaves a gap in the ids. The stack is read only while another transaction is suspended. */
    private static boolean isIdGenerator(Attempt attempt) {
        return attempt.begun.stream().anyMatch(JtaTransaction::isRunning) && StackWalker.getInstance()
                .walk(frames -> frames.anyMatch(frame -> frame.getClassName().endsWith(ISOLATED_WORK)));
    }

    /** {@code totalTimeout} may be null. */
    <T, E extends Exception> T run(int attempts, Duration totalTimeout, VerdictTransactionManager.Work<T, E> work)
            throws E {
        if (attempts < 1) {
            throw new IllegalArgumentException("attempts must be at least 1, but is " + attempts);
        }
        if (manager.current() != null) {
            return work.run();
        }
        Long endsAt = findEnd(totalTimeout);
        for (int number = 1;; number++) {
            Attempt attempt = new Attempt(new ArrayList<>(), endsAt);
            try {
                return runOnce(work, attempt);
            } catch (Exception error) {
                if (!mayRepeat(attempt, error) || number == attempts || !pause(attempt, number)) {
                    throw error;
                }
            }
        }
    }

    /** Within another attempt, that one's limit holds too. */
    private Long findEnd(Duration totalTimeout) {
        if (totalTimeout == null) {
            return current.get() == null ? null : current.get().endsAt;
        }
        return System.nanoTime() + TimeUnit.NANOSECONDS.convert(limit(totalTimeout));
    }

    private <T, E extends Exception> T runOnce(VerdictTransactionManager.Work<T, E> work, Attempt attempt) throws E {
        Attempt outer = current.get();
        current.set(attempt);
        try {
            T value = work.run();
            if (manager.current() != null) {
                throw new IllegalStateException("the work left " + manager.current() + " open, so it was rolled back: "
                        + "call commit() within the work");
            }
            return value;
        } catch (Exception | Error error) {
            rollBackAfter(error);
            throw error;
        } finally {
            current.set(outer);
            if (outer != null) {
                outer.begun.addAll(attempt.begun);
            }
        }
    }

    private void rollBackAfter(Throwable error) {
        try {
            if (manager.current() != null) {
                manager.current().rollback();
            }
        } catch (IllegalStateException mayBeCommitted) {
            mayBeCommitted.addSuppressed(error);
            throw mayBeCommitted;
        }
    }

    /** Adds the reason to the error if the work has lost a conflict, and still must not run again. */
    private static boolean mayRepeat(Attempt attempt, Exception error) {
        if (attempt.begun.stream()
                .noneMatch(each -> each.getStatus() == Status.STATUS_ROLLEDBACK && each.aborts.isRetryable(error))) {
            return false;
        }
        Optional<JtaTransaction> obstacle = attempt.begun.stream().filter(JtaTransaction::hasLeftEffects).findFirst();
        obstacle.ifPresent(committed -> error.addSuppressed(new IllegalStateException("the work was not repeated, "
                + "because its " + committed + " has committed, or may have. Move that one out of the work, or mark it "
                + "as read-only if it only reads")));
        return obstacle.isEmpty();
    }

    /** Returns false if the thread is interrupted, or the time would be over. */
    private static boolean pause(Attempt attempt, int number) {
        long millis = ThreadLocalRandom.current().nextLong(Math.min(1000, 10 << Math.min(number, 7)) + 1);
        if (attempt.timeLeft().filter(left -> left.toMillis() <= millis).isPresent()) {
            return false;
        }
        try {
            Thread.sleep(millis);
            return true;
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
            return false;
        }
    }
}
