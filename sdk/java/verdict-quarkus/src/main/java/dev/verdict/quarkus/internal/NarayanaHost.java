package dev.verdict.quarkus.internal;

import com.arjuna.ats.internal.jta.transaction.arjunacore.TransactionImple;
import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.VerdictTransactionManager;
import jakarta.transaction.RollbackException;
import jakarta.transaction.Status;
import jakarta.transaction.SystemException;
import jakarta.transaction.Transaction;
import java.time.Duration;
import java.util.Optional;

/**
 * Gives each transaction of Narayana one transaction of Verdict, at its first use of a resource or a service. That is
 * Narayana's only resource, so Narayana commits in one phase and logs nothing, while Verdict runs both phases.
 */
public final class NarayanaHost {
    /** Verdict's timer comes first, because it can tell what the transaction has waited for. */
    private static final Duration LEAD = Duration.ofMillis(50);
    private static final Duration SHORTEST = Duration.ofMillis(1);

    private final VerdictTransactionManager manager;

    public NarayanaHost(VerdictTransactionManager.Builder settings) {
        NarayanaInternals.check();
        manager = settings.host(() -> current().map(OnlyResource::transaction).orElse(null)).build();
    }

    public VerdictTransactionManager manager() {
        return manager;
    }

    /** Empty if the thread's work is independent. Begins Verdict's transaction if that is due. */
    public Optional<OnlyResource> current() {
        TransactionImple outer = TransactionImple.getTransaction();
        try {
            // Observers of a commit run while it is still the thread's transaction.
            if (outer == null || outer.getStatus() == Status.STATUS_COMMITTED) {
                return Optional.empty();
            }
            return Optional.of(findOrBegin(outer));
        } catch (SystemException error) {
            throw new IllegalStateException("could not begin the transaction: " + error.getMessage(), error);
        }
    }

    /** Whether Verdict has a part in the thread's transaction. */
    static boolean takesPart() {
        TransactionImple outer = TransactionImple.getTransaction();
        return outer != null && outer.getTxLocalResource(OnlyResource.class) != null;
    }

    /** Makes the thread's new transaction of Narayana prepare the request's work, in the place of a commit. */
    public void attach(IncomingCall call) throws SystemException {
        enlist(TransactionImple.getTransaction(), new OnlyResource(manager, call.transaction(), call));
    }

    private OnlyResource findOrBegin(TransactionImple outer) throws SystemException {
        // A managed executor passes one transaction to several threads.
        synchronized (outer) {
            if (outer.getTxLocalResource(OnlyResource.class) instanceof OnlyResource known) {
                return known;
            }
            // Work without a transaction would commit by itself. So if it is too late, it gets one that has ended.
            if (outer.getStatus() != Status.STATUS_ACTIVE) {
                String reason = outer.getStatus() == Status.STATUS_MARKED_ROLLBACK
                        ? "the application, or a library after an error, marked it for rollback"
                        : "it has timed out or ended";
                OnlyResource ended = new OnlyResource(manager, manager.beginRolledBack(reason), null);
                outer.putTxLocalResource(OnlyResource.class, ended);
                return ended;
            }
            Duration left = Duration.ofMillis(outer.getRemainingTimeoutMills()).minus(LEAD);
            Transaction inner = manager.beginHosted(left.isPositive() ? left : SHORTEST);
            return enlist(outer, new OnlyResource(manager, inner, null));
        }
    }

    /** Narayana's transaction may time out at this moment. */
    private static OnlyResource enlist(TransactionImple outer, OnlyResource resource) throws SystemException {
        outer.putTxLocalResource(OnlyResource.class, resource);
        boolean isEnlisted;
        try {
            isEnlisted = outer.enlistResource(resource);
        } catch (RollbackException | IllegalStateException | SystemException tooLate) {
            isEnlisted = false;
        }
        if (!isEnlisted) {
            resource.transaction().setRollbackOnly();
            resource.rollBack();
        }
        return resource;
    }
}
