package dev.verdict.jta.internal;

/** A synchronization that knows what it needs once a called service has replied. Any other needs the outcome. */
public interface AfterReply {
    /** In ascending order. */
    enum Need {
        /** Its {@code afterCompletion} may run before the reply, with STATUS_PREPARED. */
        NOTHING,
        /** A thread waits for the outcome, and the connections go back to their pools. */
        OUTCOME,
        /** The service keeps its connections too, and settles its branches itself. */
        BRANCHES
    }

    /** It is called after {@code beforeCompletion}. */
    Need need();
}
