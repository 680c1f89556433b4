package dev.verdict;

/** An {@link ExternalHandler} throws it if a repeat cannot help. The step is parked, and may have taken effect. */
public final class DoNotRetry extends Exception {
    private static final long serialVersionUID = 1;

    /** The reason is shown to operators. */
    public DoNotRetry(String reason) {
        super(reason);
    }
}
