package dev.verdict;

import java.sql.Connection;

/**
 * The work of a service with a {@link BranchTable}. Each method gets a connection in the transaction that also records
 * the branch, and must not end it. A method may run again if the database has aborted that transaction.
 */
public interface BranchHandler {
    /**
     * Does what may fail, such as taking a seat. Throw {@link Refusal} for a business reason. A violated constraint
     * refuses too. After other exceptions the cluster calls again.
     */
    Reservation reserve(Connection db, BranchCall branch) throws Exception;

    /** Makes the reservation effective. It is repeated until it succeeds. */
    void confirm(Connection db, BranchCall branch) throws Exception;

    /** Releases the reservation. It is repeated until it succeeds. */
    void cancel(Connection db, BranchCall branch) throws Exception;
}
