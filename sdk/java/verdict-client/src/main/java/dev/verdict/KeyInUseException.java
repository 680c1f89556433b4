package dev.verdict;

/** Another transaction works under the idempotency key, or has committed. */
public final class KeyInUseException extends VerdictException {
    private static final long serialVersionUID = 1;

    private final Result existing;

    KeyInUseException(Result existing) {
        super("the key is in use: " + existing, null);
        this.existing = existing;
    }

    /** The other transaction. Unless it has committed, it may still be aborted. */
    public Result existing() {
        return existing;
    }
}
