package dev.verdict;

import java.util.UUID;

/** The xid of a new transaction. It is held from {@link #start} until {@link #close}, or until this is garbage. */
final class HeldXid {
    private final Holds holds;
    private final UUID xid;
    private boolean isUsed;

    HeldXid(Calls calls, Holds holds) {
        this.holds = holds;
        long nowMs = calls.router.xidClock.nowMs();
        xid = calls.ownXids.add(holds.ensureRunning() ? Xids.nextMarked(nowMs) : Xids.next(nowMs));
    }

    UUID xid() {
        return xid;
    }

    /** Other code gets the xid, and may prepare a branch even after this object is garbage. */
    synchronized void start() {
        if (!isUsed) {
            isUsed = true;
            holds.add(this, true);
        }
    }

    /** Call it before Begin with a key. Returns whether holds are sent. */
    synchronized boolean coverKey() {
        holds.add(this, false);
        return holds.ensureRunning();
    }

    synchronized void close() {
        isUsed = true;
        holds.remove(xid);
    }
}
