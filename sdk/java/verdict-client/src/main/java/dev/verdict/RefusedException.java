package dev.verdict;

import dev.verdict.v1.ErrorDetail;

/** The cluster refuses the call. Only after OVERLOADED can the same call succeed without a change. */
public final class RefusedException extends VerdictException {
    private static final long serialVersionUID = 1;

    private final ErrorDetail.Code code;

    RefusedException(ErrorDetail.Code code, String text, Throwable cause) {
        super(code + ": " + text, cause);
        this.code = code;
    }

    /** Why the call was refused. */
    public ErrorDetail.Code code() {
        return code;
    }
}
