package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.internal.AfterReply;
import jakarta.transaction.Synchronization;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.util.Comparator;
import java.util.Deque;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedDeque;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.function.Consumer;
import java.util.function.IntConsumer;
import java.util.function.Supplier;

/** The callbacks of a called service's methods, which wait for the caller's outcome. */
final class DeferredListeners implements Synchronization, AfterReply {
    private static final Logger LOG = System.getLogger(DeferredListeners.class.getName());

    private final Deque<Runnable> methods = new ConcurrentLinkedDeque<>();
    private final Queue<Runnable> whileLocked = new ConcurrentLinkedQueue<>();
    private final Queue<Supplier<Need>> needs = new ConcurrentLinkedQueue<>();
    private int outcome;

    static DeferredListeners of(TransactionSynchronizationRegistry registry) {
        var listeners = (DeferredListeners) registry.getResource(DeferredListeners.class);
        if (listeners == null) {
            listeners = new DeferredListeners();
            registry.registerInterposedSynchronization(listeners);
            registry.putResource(DeferredListeners.class, listeners);
            // The manager runs the resource with this key.
            registry.putResource(Runnable.class, (Runnable) listeners::beforeBranchesCommit);
        }
        return listeners;
    }

    /** It runs when the commit is decided, while the request's rows are still locked. */
    void addWhileLocked(Runnable task) {
        whileLocked.add(task);
    }

    private void beforeBranchesCommit() {
        runAll(whileLocked);
    }

    /** The task runs when all rows of the request are visible, and learns whether that is later than its listeners. */
    @SuppressWarnings("unchecked")
    static void addAtSettlement(TransactionSynchronizationRegistry registry, Consumer<Boolean> task) {
        Consumer<Boolean> guarded = isLate -> runAll(List.of(() -> task.accept(isLate)));
        // The manager calls the resource with this key.
        var earlier = (Consumer<Boolean>) registry.getResource(Consumer.class);
        registry.putResource(Consumer.class, earlier == null ? guarded : earlier.andThen(guarded));
    }

    void addBeforeListeners(Supplier<Need> need, IntConsumer task) {
        needs.add(need);
        methods.addFirst(() -> task.accept(outcome));
    }

    void add(Need need, Runnable callbacks) {
        needs.add(() -> need);
        methods.add(callbacks);
    }

    @Override
    public Need need() {
        return needs.stream().map(Supplier::get).max(Comparator.naturalOrder()).orElse(Need.NOTHING);
    }

    /** Only for the callbacks. */
    int outcome() {
        return outcome;
    }

    static void refuse(TransactionSynchronizationRegistry registry, RuntimeException reason) {
        if (registry.getResource(IncomingCall.class) instanceof IncomingCall call) {
            call.setRollbackOnly(String.valueOf(reason.getMessage()));
        }
        registry.setRollbackOnly();
    }

    @Override
    public void beforeCompletion() {
    }

    @Override
    public void afterCompletion(int status) {
        outcome = status;
        runAll(methods);
    }

    private static void runAll(Iterable<Runnable> tasks) {
        for (Runnable each : tasks) {
            try {
                each.run();
            } catch (RuntimeException | Error error) {
                LOG.log(Level.WARNING, "a synchronization failed after the caller's transaction had ended", error);
            }
        }
    }
}
