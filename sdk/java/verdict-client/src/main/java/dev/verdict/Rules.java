package dev.verdict;

import com.google.protobuf.ByteString;
import dev.verdict.v1.OnePhaseRequest;
import dev.verdict.v1.Reason;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.Vote;

/** For each recorded state of a branch and each request, what a branch table does. sdk/vectors.json lists the cases. */
final class Rules {
    /** The most that a BLOB of MariaDB and MySQL holds. */
    static final int MAX_RESULT_BYTES = 65_535;
    private static final Answer SUCCESS = Answer.success(ByteString.EMPTY, false);
    private static final Answer FENCED =
            Answer.refused(Refusal.makeReason("the branch was fenced before it committed", "", true));
    private static final String TOO_OLD = "the transaction is older than this participant's records";

    private Rules() {
    }

    enum Request {
        PREPARE, COMMIT, ROLLBACK, COMMIT_ONE_PHASE, FENCE, FENCE_BY_HAND;

        static Request of(OnePhaseRequest request) {
            return request.getStep().getByHand() ? FENCE_BY_HAND : request.getFence() ? FENCE : COMMIT_ONE_PHASE;
        }
    }

    /** The ordinal is the column {@code state}. */
    enum State {
        PREPARED, READ_ONLY, REFUSED, COMMITTED, ROLLED_BACK,
        /** The branch is new: its row is only a lock in its first transaction. */
        UNKNOWN,
        /** A step of a saga that has taken effect, and needs no confirm. */
        DONE,
        UNDONE
    }

    enum Work { NONE, RESERVE, CONFIRM, CANCEL }

    /**
     * What is recorded about a branch. {@code refusal} may be null.
     *
     * @param owner the resource that has prepared the branch. Null in other states, and in rows up to release 0.1.5
     */
    record Row(State state, ByteString payload, Reason refusal, ByteString result, String owner) {
        Row(State state, ByteString payload, Reason refusal, ByteString result) {
            this(state, payload, refusal, result, null);
        }

        Row(State state) {
            this(state, ByteString.EMPTY, null, ByteString.EMPTY);
        }
    }

    /** The reply to any request. In one phase, REFUSED stands for FENCED. {@code reason} may be null. */
    record Answer(Vote vote, Settlement settlement, Reason reason, ByteString result, boolean noConfirm) {
        static final Answer READ_ONLY = new Answer(Vote.READ_ONLY, Settlement.DONE, null, ByteString.EMPTY, false);

        static Answer success(ByteString result, boolean noConfirm) {
            return new Answer(Vote.PREPARED, Settlement.DONE, null, result, noConfirm);
        }

        static Answer refused(Reason reason) {
            return new Answer(Vote.REFUSED, Settlement.DONE, reason, ByteString.EMPTY, false);
        }
    }

    /** One local transaction: run the work, write the row unless it is null, answer. */
    record Plan(Work work, Row row, Answer answer) {
    }

    /** {@code expired}: the transaction is older than the horizon, so its row may have been deleted. */
    static Plan plan(Request request, Row row, boolean expired) {
        return switch (request) {
            case PREPARE -> prepare(row, expired);
            case COMMIT -> commit(row);
            case ROLLBACK -> rollback(row, expired);
            case COMMIT_ONE_PHASE, FENCE -> commitOnePhase(row, expired, request == Request.FENCE);
            case FENCE_BY_HAND -> fenceByHand(row);
        };
    }

    /** Resources that share a table list each other's branches, and would end them with the wrong functions. */
    static Row requireOwner(Row row, String resource) {
        if (row.owner() != null && !row.owner().equals(resource)) {
            throw new IllegalStateException("the branch belongs to " + row.owner() + ", which shares this table:"
                    + " only a process that serves " + row.owner() + " can end it");
        }
        return row;
    }

    private static Plan prepare(Row row, boolean expired) {
        return switch (row.state()) {
            case UNKNOWN -> expired ? refuse(TOO_OLD) : new Plan(Work.RESERVE, null, null);
            case READ_ONLY -> reply(Answer.READ_ONLY);
            case REFUSED -> reply(Answer.refused(row.refusal()));
            case ROLLED_BACK, UNDONE -> refuse("the branch was already rolled back");
            case PREPARED, DONE, COMMITTED -> reply(output(row));
        };
    }

    private static Plan commit(Row row) {
        return switch (row.state()) {
            case UNKNOWN -> contradict(Settlement.HEURISTIC_HAZARD,
                    "told to commit an unknown branch: it was never prepared, or its record was lost");
            case PREPARED -> new Plan(Work.CONFIRM, committed(row.result()), SUCCESS);
            case REFUSED, ROLLED_BACK, UNDONE ->
                contradict(Settlement.HEURISTIC_ROLLBACK, "told to commit a branch that was rolled back");
            case READ_ONLY, DONE, COMMITTED -> reply(SUCCESS);
        };
    }

    private static Plan rollback(Row row, boolean expired) {
        return switch (row.state()) {
            // A late prepare of an expired transaction is refused without a record.
            case UNKNOWN -> expired ? reply(SUCCESS) : rollBack(Work.NONE, SUCCESS);
            case READ_ONLY -> rollBack(Work.NONE, SUCCESS);
            case PREPARED -> rollBack(Work.CANCEL, SUCCESS);
            case DONE -> new Plan(Work.CANCEL, new Row(State.UNDONE), SUCCESS);
            case COMMITTED -> contradict(Settlement.HEURISTIC_COMMIT, "told to roll back a branch that was committed");
            case REFUSED, ROLLED_BACK, UNDONE -> reply(SUCCESS);
        };
    }

    private static Plan commitOnePhase(Row row, boolean expired, boolean fence) {
        return switch (row.state()) {
            case UNKNOWN ->
                expired ? refuse(TOO_OLD) : fence ? rollBack(Work.NONE, FENCED) : new Plan(Work.RESERVE, null, null);
            case READ_ONLY ->
                fence ? rollBack(Work.NONE, FENCED) : new Plan(Work.NONE, new Row(State.COMMITTED), SUCCESS);
            case PREPARED, DONE ->
                fence ? rollBack(Work.CANCEL, FENCED) : new Plan(Work.CONFIRM, new Row(State.COMMITTED), SUCCESS);
            case REFUSED -> reply(Answer.refused(row.refusal()));
            case COMMITTED -> reply(output(row));
            case ROLLED_BACK, UNDONE -> refuse("the branch was already rolled back or fenced");
        };
    }

    /** People did or undid a step, so it must never run any more. */
    private static Plan fenceByHand(Row row) {
        return switch (row.state()) {
            case UNKNOWN, PREPARED, DONE, READ_ONLY -> rollBack(Work.NONE, FENCED);
            // The reply COMMITTED shows that the service has finished the step as well.
            case COMMITTED, UNDONE -> reply(output(row));
            case REFUSED, ROLLED_BACK -> refuse("the branch was already refused or rolled back");
        };
    }

    /** What follows the service's reserve. A read-only prepare is no such case: see {@link #record}. */
    static Plan afterReserve(Request request, Reservation reservation, BranchCall branch) throws Refusal {
        ByteString result = reservation.result.data;
        if (result.size() > MAX_RESULT_BYTES) {
            throw refuseResult(result);
        }
        boolean isFinal = reservation.kind != Reservation.Kind.RESERVED;
        if (request == Request.COMMIT_ONE_PHASE) {
            return new Plan(isFinal ? Work.NONE : Work.CONFIRM, committed(result), Answer.success(result, false));
        }
        // Outside of a saga every branch waits for its outcome.
        State state = isFinal && branch.isStep() ? State.DONE : State.PREPARED;
        Row row = new Row(state, branch.payload().data, null, result,
                state == State.PREPARED ? branch.resource() : null);
        return new Plan(Work.NONE, row, output(row));
    }

    static Refusal refuseResult(ByteString result) {
        String text = "its result has " + result.size() + " bytes, at most " + MAX_RESULT_BYTES + " are kept";
        return new Refusal(text, "RESULT_TOO_LONG");
    }

    /** Records REFUSED or READ_ONLY, after the transaction with the service's work was rolled back. */
    static Plan record(Answer answer) {
        State state = answer.vote() == Vote.REFUSED ? State.REFUSED : State.READ_ONLY;
        return new Plan(Work.NONE, new Row(state, ByteString.EMPTY, answer.reason(), ByteString.EMPTY), answer);
    }

    private static Row committed(ByteString result) {
        return new Row(State.COMMITTED, ByteString.EMPTY, null, result);
    }

    private static Answer output(Row row) {
        return Answer.success(row.result(), row.state() == State.DONE);
    }

    private static Plan reply(Answer answer) {
        return new Plan(Work.NONE, null, answer);
    }

    private static Plan refuse(String text) {
        return reply(Answer.refused(Refusal.makeReason(text, "", false)));
    }

    private static Plan rollBack(Work work, Answer answer) {
        return new Plan(work, new Row(State.ROLLED_BACK), answer);
    }

    private static Plan contradict(Settlement settlement, String text) {
        Reason reason = Refusal.makeReason(text, "", false);
        return reply(new Answer(Vote.VOTE_UNSPECIFIED, settlement, reason, ByteString.EMPTY, false));
    }
}
