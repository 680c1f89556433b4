package dev.verdict.jta;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;
import java.util.function.Predicate;

/**
 * Drives neighbouring branches in PostgreSQL, MariaDB and MySQL at the same time. Any other keeps its thread, which its
 * driver may need, and its place: applications rely on a row being committed before the message that announces it.
 */
final class Parallel {
    private Parallel() {
    }

    /** The groups have to run one after the other. */
    static List<List<XaBranch>> group(List<XaBranch> branches) {
        return group(branches, branch -> false);
    }

    /** Deferred triggers may lock rows, so a branch that may run some ends its group. */
    static List<List<XaBranch>> groupForPrepare(List<XaBranch> branches) {
        return group(branches, branch -> branch.resource.keepsTurn());
    }

    private static List<List<XaBranch>> group(List<XaBranch> branches, Predicate<XaBranch> endsGroup) {
        List<List<XaBranch>> groups = new ArrayList<>();
        boolean followsDatabase = false;
        for (XaBranch branch : branches) {
            boolean isDatabase = branch.resource.isDatabase() && branch.resource.recovery == null;
            if (!isDatabase || !followsDatabase) {
                groups.add(new ArrayList<>());
            }
            groups.get(groups.size() - 1).add(branch);
            followsDatabase = isDatabase && !endsGroup.test(branch);
        }
        return groups;
    }

    /** Returns when the step has ended for all. The caller takes each branch that no worker has begun. */
    static void run(List<XaBranch> group, Executor workers, Consumer<XaBranch> step) {
        begin(group, 1, workers, step).run();
    }

    /** Offers all branches but the first {@code own} to the workers. Returns what takes the rest, and waits for all. */
    static Runnable begin(List<XaBranch> group, int own, Executor workers, Consumer<XaBranch> step) {
        List<Task> tasks = new ArrayList<>();
        for (XaBranch branch : group) {
            tasks.add(new Task(() -> step.accept(branch), new AtomicBoolean(), new CompletableFuture<>()));
        }
        try {
            tasks.subList(own, tasks.size()).forEach(workers::execute);
        } catch (RejectedExecutionException closed) {
            // The manager is closing, so the caller takes them all.
        } catch (RuntimeException | Error error) {
            finish(tasks);
            throw error;
        }
        return () -> finish(tasks);
    }

    private static void finish(List<Task> tasks) {
        tasks.forEach(Task::run);
        tasks.forEach(task -> task.failure.join());
        tasks.forEach(Task::rethrow);
    }

    private record Task(Runnable work, AtomicBoolean isTaken, CompletableFuture<Throwable> failure)
            implements Runnable {
        @Override
        public void run() {
            if (isTaken.compareAndSet(false, true)) {
                try {
                    work.run();
                } catch (RuntimeException | Error error) {
                    failure.complete(error);
                } finally {
                    failure.complete(null);
                }
            }
        }

        void rethrow() {
            if (failure.join() instanceof RuntimeException error) {
                throw error;
            }
            if (failure.join() instanceof Error error) {
                throw error;
            }
        }
    }
}
