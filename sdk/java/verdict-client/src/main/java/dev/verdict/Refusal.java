package dev.verdict;

import dev.verdict.internal.Texts;
import dev.verdict.v1.Reason;

/**
 * A handler throws it to refuse a branch for a business reason. Its work rolls back, and the transaction aborts.
 * An inbox parks the refused event.
 */
public final class Refusal extends Exception {
    private static final long serialVersionUID = 1;

    private final Reason reason;

    /** A refusal with a text for people, and a code for programs, such as SOLD_OUT. */
    public Refusal(String text, String code) {
        this(text, code, false);
    }

    /** {@code retryable} tells the client that the same work may succeed in a new transaction. */
    public Refusal(String text, String code, boolean retryable) {
        super(text);
        reason = makeReason(text, code, retryable);
    }

    static Reason makeReason(String text, String code, boolean retryable) {
        return Reason.newBuilder().setCode("REFUSED").setText(Texts.shorten(text))
                .setSourceCode(Texts.shorten(code)).setRetryable(retryable).build();
    }

    Reason reason() {
        return reason;
    }
}
