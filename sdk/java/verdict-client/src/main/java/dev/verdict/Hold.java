package dev.verdict;

import java.util.UUID;

/**
 * The xid of a new transaction, for libraries that prepare branches themselves. The leader aborts the transaction if
 * it finds a prepared branch and the hold does not run, as after the death of this process.
 */
public final class Hold implements AutoCloseable {
    private final HeldXid held;

    /** Makes the xid. This does not call the cluster. */
    public Hold(Verdict client) {
        held = new HeldXid(client.calls, client.holds);
    }

    /** The id of the transaction. */
    public UUID xid() {
        return held.xid();
    }

    /** Call it before the first branch prepares, and keep this object. A repeat does nothing. */
    public void start() {
        held.start();
    }

    /** Ends the hold for good. An outcome from {@link Verdict#commit} or {@link Verdict#rollback} also ends it. */
    @Override
    public void close() {
        held.close();
    }
}
