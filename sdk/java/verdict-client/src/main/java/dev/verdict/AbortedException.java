package dev.verdict;

/** The transaction was aborted, and none of its work remains. */
public final class AbortedException extends VerdictException {
    private static final long serialVersionUID = 1;

    private final Result result;

    AbortedException(Result result) {
        super(result.toString(), null);
        this.result = result;
    }

    /** The transaction, with the reason. */
    public Result result() {
        return result;
    }
}
