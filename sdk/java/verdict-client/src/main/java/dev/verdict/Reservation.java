package dev.verdict;

import java.util.Objects;

/** What {@link BranchHandler#reserve} has done. */
public final class Reservation {
    enum Kind { RESERVED, DONE, READ_ONLY }

    final Kind kind;
    final Payload result;

    private Reservation(Kind kind, Payload result) {
        this.kind = kind;
        this.result = Objects.requireNonNull(result, "the result is null: use Payload.EMPTY");
    }

    /** The branch waits for confirm or cancel. */
    public static Reservation reserved() {
        return reserved(Payload.EMPTY);
    }

    /** The same, with a result for the later steps and the client of a saga. */
    public static Reservation reserved(Payload result) {
        return new Reservation(Kind.RESERVED, result);
    }

    /** The work has taken effect. As a step of a saga it gets no confirm, but may get cancel. */
    public static Reservation done(Payload result) {
        return new Reservation(Kind.DONE, result);
    }

    /** The branch has changed nothing, and needs no outcome. */
    public static Reservation readOnly() {
        return new Reservation(Kind.READ_ONLY, Payload.EMPTY);
    }
}
