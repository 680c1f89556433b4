package dev.verdict;

import com.google.protobuf.ByteString;
import dev.verdict.Listing.Key;
import dev.verdict.Listing.Listed;
import dev.verdict.Rules.Row;
import dev.verdict.Rules.State;
import dev.verdict.v1.BranchId;
import dev.verdict.v1.PrepareRequest;
import dev.verdict.v1.Stamp;
import dev.verdict.v1.StepContext;
import dev.verdict.v1.StepResult;
import java.sql.SQLException;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;

/**
 * Records that an external step may have been called. All SDKs write the same ones.
 *
 * <p>An intention is a row of the branch table under the step's number with bit 31 set. A call writes it, and an undo
 * or a fence writes a tombstone in its place, so the first of them decides whether the provider is ever called.
 *
 * <p>An undo comes without the results of earlier steps, but may have to repeat the call. So the column {@code result}
 * has them, as a PrepareRequest. What does not fit follows in further rows, counted in bits 24 to 30.
 *
 * <p>The intention's {@code vote_timeout_ms} is the time at which it was written. A long one has no time, because all
 * its writers must cut the same bytes. Then part 126 has the time. Part 127 has the undo's.
 */
final class Intentions {
    /** The numbers of steps are below it. */
    static final int NEXT_PART = 0x0100_0000;
    private static final int INTENTION = 0x8000_0000;
    private static final int CALL_TIME = 126;
    private static final int UNDO_TIME = 127;
    /** The listed state of a step that has only an intention, or a tombstone. */
    private static final Map<Integer, Integer> UNANSWERED = Map.of(
            State.DONE.ordinal(), State.UNKNOWN.ordinal(), State.ROLLED_BACK.ordinal(), State.ROLLED_BACK.ordinal());

    /** The arguments of a call. {@code writtenMs} is 0 if it has no time. */
    record Intention(ByteString payload, List<StepResult> results, long writtenMs) {
        Intention(ByteString payload, List<StepResult> results) {
            this(payload, results, 0);
        }
    }

    private final BranchTable table;

    Intentions(BranchTable table) {
        this.table = table;
    }

    /** Returns what to call, or null if the step has a tombstone or is behind the horizon. */
    Intention write(Stamp stamp, BranchId step, Intention wanted) throws Exception {
        PrepareRequest plain = PrepareRequest.newBuilder()
                .setStep(StepContext.newBuilder().addAllResults(wanted.results())).build();
        PrepareRequest timed = plain.toBuilder().setVoteTimeoutMs(System.currentTimeMillis()).build();
        ByteString data = (timed.getSerializedSize() < Rules.MAX_RESULT_BYTES ? timed : plain).toByteString();
        Row first = null;
        // The last part is shorter than the others. The first one is the intention, and is written last.
        for (int index = data.size() / Rules.MAX_RESULT_BYTES; index >= 0; index--) {
            int from = index * Rules.MAX_RESULT_BYTES;
            Row part = new Row(State.DONE, index == 0 ? wanted.payload() : ByteString.EMPTY, null,
                    data.substring(from, Math.min(data.size(), from + Rules.MAX_RESULT_BYTES)));
            first = table.recordOnce(stamp, part(step, index), part, true);
        }
        return read(stamp, step, first);
    }

    /** Leaves a tombstone and returns null, or returns what may have been called. */
    Intention prevent(Stamp stamp, BranchId step) throws Exception {
        return read(stamp, step, table.recordOnce(stamp, part(step, 0), new Row(State.ROLLED_BACK), true));
    }

    /** Whether the step has neither an intention nor a tombstone. */
    boolean isNew(Stamp stamp, BranchId step) throws Exception {
        return table.recordOnce(stamp, part(step, 0), null, false) == null;
    }

    long firstCallMs(Stamp stamp, BranchId step, Intention intention) throws Exception {
        return intention.writtenMs() != 0 ? intention.writtenMs() : firstTime(stamp, part(step, CALL_TIME));
    }

    long firstUndoMs(Stamp stamp, BranchId step) throws Exception {
        return firstTime(stamp, part(step, UNDO_TIME));
    }

    private long firstTime(Stamp stamp, BranchId part) throws Exception {
        ByteString now = ByteString.copyFromUtf8(Long.toString(System.currentTimeMillis()));
        Row row = table.recordOnce(stamp, part, new Row(State.DONE, ByteString.EMPTY, null, now), false);
        return Long.parseLong(row.result().toStringUtf8());
    }

    private Intention read(Stamp stamp, BranchId step, Row first) throws Exception {
        if (first == null || first.state() != State.DONE) {
            return null;
        }
        ByteString data = first.result();
        for (int index = 1; data.size() == index * Rules.MAX_RESULT_BYTES; index++) {
            Row next = table.recordOnce(stamp, part(step, index), null, false);
            if (next == null) {
                throw new IllegalStateException("a part of the intention of step " + step.getNumber() + " of "
                        + Xids.fromBytes(step.getXid()) + " is missing: restore the branch table");
            }
            data = data.concat(next.result());
        }
        PrepareRequest request = PrepareRequest.parseFrom(data);
        return new Intention(first.payload(), request.getStep().getResultsList(), request.getVoteTimeoutMs());
    }

    private static BranchId part(BranchId step, int index) {
        return step.toBuilder().setNumber(INTENTION | index * NEXT_PART | step.getNumber()).build();
    }

    /** One record for each step: its own, or else what its intention shows. */
    static List<Listed> listSteps(Store store, Listing page) throws SQLException {
        TreeMap<Key, Integer> states = new TreeMap<>();
        Key cursor = page.after();
        while (true) {
            List<Listed> rows = store.listRecords(new Listing(cursor, Listing.MAX_LIMIT));
            for (Listed row : rows) {
                cursor = row.key();
                long step = cursor.number() - Integer.toUnsignedLong(INTENTION);
                if (step < 0) {
                    states.put(cursor, row.state());
                } else if (step < NEXT_PART && UNANSWERED.containsKey(row.state())) {
                    states.putIfAbsent(new Key(cursor.xid(), step), UNANSWERED.get(row.state()));
                } else if (step / NEXT_PART == UNDO_TIME) {
                    Key undone = new Key(cursor.xid(), step % NEXT_PART);
                    states.replace(undone, State.DONE.ordinal(), State.UNKNOWN.ordinal());
                }
            }
            boolean hasEnded = rows.size() < Listing.MAX_LIMIT;
            // The last xid may have further intentions.
            List<Listed> found = (hasEnded ? states : states.headMap(new Key(cursor.xid(), 0))).entrySet().stream()
                    .map(each -> new Listed(each.getKey(), each.getValue()))
                    .filter(each -> each.key().compareTo(page.after()) > 0).limit(page.limit()).toList();
            if (hasEnded || found.size() == page.limit()) {
                return found;
            }
        }
    }
}
