package dev.verdict;

import java.sql.Connection;

/** The work of a service whose branches are steps of sagas. The rules of {@link BranchHandler} apply. */
public interface StepHandler {
    /** Takes effect, and returns the result for later steps and the client, or {@link Payload#EMPTY}. */
    Payload run(Connection db, BranchCall step) throws Exception;

    /** Undoes the effect. {@link BranchCall#result} is what {@link #run} has returned. */
    void undo(Connection db, BranchCall step) throws Exception;
}
