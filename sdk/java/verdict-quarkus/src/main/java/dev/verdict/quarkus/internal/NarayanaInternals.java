package dev.verdict.quarkus.internal;

import com.arjuna.ats.arjuna.coordinator.ActionStatus;
import com.arjuna.ats.arjuna.coordinator.BasicAction;
import com.arjuna.ats.arjuna.coordinator.SynchronizationRecord;
import com.arjuna.ats.arjuna.coordinator.TwoPhaseCoordinator;
import jakarta.transaction.Status;
import jakarta.transaction.Synchronization;
import java.lang.invoke.MethodHandles;
import java.lang.invoke.VarHandle;
import java.util.List;
import java.util.Optional;
import java.util.SortedSet;

/** The two private fields of Narayana's transactions that the extension uses. */
final class NarayanaInternals {
    private static final VarHandle SYNCHRONIZATIONS = find("_synchs", SortedSet.class);
    private static final VarHandle CAUSE = find("_deferredThrowable", Throwable.class);

    /** {@code records} are in the order of {@code beforeCompletion}, which has run. */
    private record Taken(List<SynchronizationRecord> records) implements Synchronization {
        @Override
        public void beforeCompletion() {
        }

        @Override
        public void afterCompletion(int status) {
            int outcome = switch (status) {
                case Status.STATUS_COMMITTED -> ActionStatus.COMMITTED;
                case Status.STATUS_ROLLEDBACK -> ActionStatus.ABORTED;
                default -> ActionStatus.INVALID;
            };
            records.reversed().forEach(each -> each.afterCompletion(outcome));
        }
    }

    private NarayanaInternals() {
    }

    private static VarHandle find(String field, Class<?> type) {
        try {
            return MethodHandles.privateLookupIn(TwoPhaseCoordinator.class, MethodHandles.lookup())
                    .findVarHandle(TwoPhaseCoordinator.class, field, type);
        } catch (ReflectiveOperationException error) {
            throw new IllegalStateException("verdict-quarkus does not support this version of Narayana", error);
        }
    }

    /** Loads this class, so that an unsupported version stops the start, and not a commit. */
    static void check() {
    }

    /** Takes the synchronizations of a transaction that is ending, so that Narayana no longer calls them. */
    @SuppressWarnings("unchecked")
    static Optional<Synchronization> takeSynchronizations(BasicAction action) {
        var records = (SortedSet<SynchronizationRecord>) SYNCHRONIZATIONS.get((TwoPhaseCoordinator) action);
        if (records == null || records.isEmpty()) {
            return Optional.empty();
        }
        Taken taken = new Taken(List.copyOf(records));
        records.clear();
        return Optional.of(taken);
    }

    /** Narayana's RollbackException would have a resource's error only as a suppressed one, which no retry reads. */
    static void explainRollback(BasicAction action, Throwable cause) {
        CAUSE.compareAndSet((TwoPhaseCoordinator) action, (Throwable) null, cause);
    }
}
