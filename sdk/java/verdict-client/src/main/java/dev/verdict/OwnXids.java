package dev.verdict;

import dev.verdict.v1.Outcome;
import dev.verdict.v1.Reason;
import dev.verdict.v1.State;
import dev.verdict.v1.TransactionStatus;
import io.grpc.Status;
import java.net.ConnectException;
import java.util.Map;
import java.util.UUID;
import java.util.WeakHashMap;

/**
 * The xids that one client has made. If one is frozen and the lost cluster cannot have got it, nothing has run. The
 * client then aborts it by itself, and sends no further change for it, because its branches are rolled back.
 */
final class OwnXids {
    private static final Reason NOT_RUN = Reason.newBuilder().setCode("FROZEN").setRetryable(true)
            .setText("the cluster was restored from a backup, and this work has not run: run it again").build();

    private static final class Attempts {
        private final long madeAtMs = Calls.nowMillis();
        private int count;
        private boolean isAborted;
    }

    /** An entry lasts as long as the {@link HeldXid} or {@link Saga} that has its key. */
    private final Map<UUID, Attempts> attempts = new WeakHashMap<>();

    synchronized UUID add(UUID xid) {
        attempts.put(xid, new Attempts());
        return xid;
    }

    synchronized boolean contains(UUID xid) {
        return attempts.containsKey(xid);
    }

    /** Returns whether it may be sent. */
    synchronized boolean beginAttempt(UUID xid) {
        Attempts known = attempts.get(xid);
        if (known == null) {
            return true;
        }
        known.count++;
        return !known.isAborted;
    }

    /** {@code offer} came with the failure, and may be null. */
    synchronized void recordFailure(UUID xid, Failure failure, XidClock.Offer offer) {
        Attempts known = attempts.get(xid);
        if (known == null || failure.status().getCode() != Status.Code.UNAVAILABLE) {
            return;
        }
        if (failure.status().getCause() instanceof ConnectException) {
            known.count--;
        } else if (failure.detail().getFrozen() && offer != null) {
            // The date has advanced at half speed since the lost cluster stopped.
            boolean isNew = (Calls.nowMillis() - known.madeAtMs) / 2 < offer.dateMs() - offer.frozenBeforeMs();
            known.isAborted |= (isNew || known.count == 1) && Xids.bornMillis(xid) < offer.frozenBeforeMs();
        }
    }

    /** Whether a node may have got the xid before the latest attempt. */
    synchronized boolean wasSentBefore(UUID xid) {
        Attempts known = attempts.get(xid);
        return known != null && known.count > 1;
    }

    synchronized boolean isAborted(UUID xid) {
        Attempts known = attempts.get(xid);
        return known != null && known.isAborted;
    }

    static TransactionStatus abortOf(UUID xid) {
        return TransactionStatus.newBuilder().setXid(Xids.toBytes(xid)).setState(State.DECIDED)
                .setOutcome(Outcome.ABORTED).setReason(NOT_RUN).build();
    }
}
