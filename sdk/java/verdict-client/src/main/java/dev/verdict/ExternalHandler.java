package dev.verdict;

/** The calls of an {@link ExternalStep} to another system. Give both a timeout: the step's next request waits. */
public interface ExternalHandler {
    /**
     * Sends {@link BranchCall#id} as the idempotency key, and returns the result, or {@link Payload#EMPTY}. Throw
     * {@link Refusal} only if nothing has happened under that key, and nothing will. After any other exception the call
     * is repeated, also before an undo.
     */
    Payload call(BranchCall step) throws Exception;

    /** Compensates a call that has returned {@link BranchCall#result}. It is repeated until it returns. */
    void undo(BranchCall step, String undoKey) throws Exception;
}
