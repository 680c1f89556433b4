package dev.verdict.jta;

import jakarta.transaction.Status;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ThreadLocalRandom;

/**
 * See {@link VerdictTransactionManager#retrying}. It watches the transactions that the work begins. If it began one
 * itself, Spring would ignore a method's settings, and call its listeners before the commit.
 */
final class Retrying {
    private final VerdictTransactionManager manager;
    /** The transactions of the thread's attempt. */
    private final ThreadLocal<List<JtaTransaction>> begun = new ThreadLocal<>();

    Retrying(VerdictTransactionManager manager) {
        this.manager = manager;
    }

    void noticeBegin(JtaTransaction transaction) {
        List<JtaTransaction> transactions = begun.get();
        if (transactions != null) {
            transactions.add(transaction);
        }
    }

    <T, E extends Exception> T run(int attempts, VerdictTransactionManager.Work<T, E> work) throws E {
        if (attempts < 1) {
            throw new IllegalArgumentException("attempts must be at least 1, but is " + attempts);
        }
        if (manager.current() != null) {
            return work.run();
        }
        for (int attempt = 1;; attempt++) {
            List<JtaTransaction> transactions = new ArrayList<>();
            try {
                return runOnce(work, transactions);
            } catch (Exception error) {
                if (attempt == attempts || !mayRepeat(transactions, error) || !pause(attempt)) {
                    throw error;
                }
            }
        }
    }

    private <T, E extends Exception> T runOnce(
            VerdictTransactionManager.Work<T, E> work, List<JtaTransaction> transactions) throws E {
        List<JtaTransaction> outer = begun.get();
        begun.set(transactions);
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
            begun.set(outer);
            transactions.forEach(this::noticeBegin);
        }
    }

    private void rollBackAfter(Throwable error) {
        try {
            if (manager.current() != null) {
                manager.rollback();
            }
        } catch (IllegalStateException mayBeCommitted) {
            mayBeCommitted.addSuppressed(error);
            throw mayBeCommitted;
        }
    }

    private static boolean mayRepeat(List<JtaTransaction> transactions, Exception error) {
        return transactions.stream()
                .allMatch(each -> each.getStatus() == Status.STATUS_ROLLEDBACK && !each.aborts.hasDoubtfulEnd())
                && transactions.stream().anyMatch(each -> each.aborts.isRetryable(error));
    }

    /** Returns false if the thread is interrupted. */
    private static boolean pause(int attempt) {
        try {
            Thread.sleep(ThreadLocalRandom.current().nextLong(Math.min(1000, 10 << Math.min(attempt, 7)) + 1));
            return true;
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
            return false;
        }
    }
}
