package dev.verdict.spring;

import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.VerdictTransactionManager;
import jakarta.transaction.Synchronization;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.util.Deque;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedDeque;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.function.IntConsumer;
import org.springframework.transaction.jta.JtaAfterCompletionSynchronization;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationUtils;

/** The callbacks of a called service's methods, which wait for the caller's outcome. */
final class DeferredListeners implements Synchronization {
    private static final Logger LOG = System.getLogger(DeferredListeners.class.getName());

    private final Deque<Runnable> methods = new ConcurrentLinkedDeque<>();
    private final Queue<Runnable> whileLocked = new ConcurrentLinkedQueue<>();
    private int outcome;

    /** Registers them first, so that they run before Hibernate closes the sessions of their entities. */
    static IncomingCall join(VerdictTransactionManager manager, Function<String, List<String>> headers) {
        IncomingCall call = IncomingCall.join(manager, headers);
        try {
            if (call.refusal().isEmpty()) {
                of(manager.synchronizationRegistry());
                manager.synchronizationRegistry().putResource(IncomingCall.class, call);
                if (BoundEntityManagers.HAS_HIBERNATE && !BoundEntityManagers.holders().isEmpty()) {
                    HibernateSetup.enterCallWithBound();
                }
            }
        } catch (IllegalStateException timedOut) {
            call.setRollbackOnly(timedOut.getMessage());
        }
        return call;
    }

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

    void addBeforeListeners(IntConsumer task) {
        methods.addFirst(() -> task.accept(outcome));
    }

    static void add(TransactionSynchronizationRegistry registry, List<TransactionSynchronization> callbacks,
            JpaScope jpa, ListenerThreads threads) {
        try {
            DeferredListeners listeners = of(registry);
            Runnable run = () -> new JtaAfterCompletionSynchronization(callbacks).afterCompletion(listeners.outcome);
            boolean hasListeners = BoundEntityManagers.haveListener(callbacks);
            if (hasListeners && registry.getRollbackOnly()) {
                threads.requireTenantsToFollow();
            }
            if (hasListeners) {
                threads.requireWrappersToFollow(registry);
            }
            listeners.methods.add(
                    hasListeners ? threads.prepare(() -> EntityManagersInListeners.runWithNew(jpa, run)) : run);
        } catch (RuntimeException error) {
            // After a timeout, or if they cannot have their tenant later, they hear of the rollback at once.
            if (!registry.getRollbackOnly()) {
                LOG.log(Level.ERROR, "rolling back, because listeners cannot wait for the caller's outcome", error);
                refuse(registry, error);
            }
            TransactionSynchronizationUtils.invokeAfterCompletion(
                    callbacks, TransactionSynchronization.STATUS_ROLLED_BACK);
        }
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
