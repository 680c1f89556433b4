package dev.verdict.jta;

import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.TimeUnit;

/**
 * Names the open branches of a transaction in their databases, so that the cluster can find deadlocks and free locks.
 * A lone branch stays unnamed: its database sees all of its waits.
 */
final class BranchNames {
    private static final Logger LOG = System.getLogger(BranchNames.class.getName());
    /** The leader's two readings of a cycle are at least this far apart. */
    private static final long YOUNGEST_VICTIM_NANOS = TimeUnit.MILLISECONDS.toNanos(20);

    private final VerdictTransactionManager manager;
    private final boolean isJoined;
    private final List<XaBranch> branches = new CopyOnWriteArrayList<>();
    private volatile long activatedAt;
    private volatile boolean isActive;

    BranchNames(VerdictTransactionManager manager, boolean isJoined) {
        this.manager = manager;
        this.isJoined = isJoined;
    }

    /** Call it before the branch starts, which may write the name too. */
    void add(XaBranch branch) {
        if (branch.resource.takesNames()) {
            branches.add(branch);
            if (isJoined || branches.size() > 1) {
                activate();
            }
        }
    }

    synchronized void activate() {
        if (!isActive && manager.namesBranches) {
            activatedAt = System.nanoTime();
            isActive = true;
        }
    }

    boolean isActive() {
        return isActive;
    }

    boolean mayBeVictim() {
        return isActive && System.nanoTime() - activatedAt >= YOUNGEST_VICTIM_NANOS;
    }

    /** Call it before anything that may wait for a lock. All names together take the time of one round trip. */
    void writeMissing() {
        List<XaBranch> unnamed = claimUnnamed();
        if (!unnamed.isEmpty()) {
            Parallel.run(unnamed, manager.workers, BranchNames::write);
        }
    }

    /** The same in other threads, while this one starts a branch. Returns what waits for them. */
    Runnable beginMissing() {
        return Parallel.begin(claimUnnamed(), 0, manager.workers, BranchNames::write);
    }

    private List<XaBranch> claimUnnamed() {
        if (!isActive) {
            return List.of();
        }
        List<XaBranch> unnamed = new ArrayList<>();
        for (XaBranch branch : branches) {
            if (branch.isOpen() && branch.resource.claimNaming()) {
                unnamed.add(branch);
            }
        }
        return unnamed;
    }

    private static void write(XaBranch branch) {
        try {
            branch.resource.writeName(branch.xid);
        } catch (SQLException error) {
            // If the error has ended the branch, its next statement or its commit fails.
            LOG.log(Level.DEBUG, () -> "could not name " + branch.xid, error);
        }
    }
}
