package dev.verdict;

import dev.verdict.v1.ReplyWhen;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.sql.SQLTimeoutException;
import java.time.Duration;
import java.util.UUID;

/**
 * A message that is sent if, and only if, a local transaction commits. Call {@link #prepare}, then {@link #record} in
 * that transaction, and {@link #send} after its commit or rollback. One thread uses this object at a time.
 */
public final class SagaMessage {
    private static final String INSERT =
            "INSERT INTO verdict_branch (xid, number, state, payload, keep_until_ms) VALUES (?, 1, ?, '', ?)";

    private final Saga saga;
    private long recordByMs;
    private boolean isPrepared;

    SagaMessage(Saga saga) {
        this.saga = saga;
    }

    /** How long the local transaction may take until {@link #record}. The default is one minute. */
    public SagaMessage timeLimit(Duration time) {
        saga.timeLimit(time);
        return this;
    }

    /** Adds a receiver. The payload is its step, which is repeated until it is done. */
    public SagaMessage to(String resource, Payload payload) {
        saga.retriable(resource, payload).after();
        return this;
    }

    /** Adds a receiver with a text. */
    public SagaMessage to(String resource, String payload) {
        return to(resource, Payload.of(payload));
    }

    /**
     * Registers the message, and returns the id of its saga.
     *
     * @throws KeyInUseException if another one has the key. Then do not repeat the work.
     */
    public UUID prepare() {
        if (recordByMs == 0) {
            recordByMs = System.currentTimeMillis() + saga.timeLimitMs();
        }
        Result found = saga.send(ReplyWhen.SUBMITTED, Duration.ZERO);
        if (!found.xid().equals(saga.xid())) {
            throw new KeyInUseException(found);
        }
        isPrepared = true;
        return found.xid();
    }

    /** Makes the connection's transaction decide the message. After an error, roll back. */
    public void record(Connection db) throws SQLException {
        if (!isPrepared) {
            throw new IllegalStateException("the message is not prepared, so it would never be sent");
        }
        if (db.getAutoCommit()) {
            throw new IllegalStateException("auto-commit is on: record the message in the transaction of the work");
        }
        try (PreparedStatement insert = db.prepareStatement(INSERT)) {
            insert.setBytes(1, Xids.toBytes(saga.xid()).toByteArray());
            insert.setInt(2, Rules.State.COMMITTED.ordinal());
            insert.setLong(3, Xids.timeMillis(saga.xid()));
            insert.executeUpdate();
        }
        // The row that bars a late record is not kept for ever.
        if (System.currentTimeMillis() > recordByMs) {
            throw new SQLTimeoutException("the time limit of the message has passed: roll back");
        }
    }

    /**
     * Returns whether the local transaction has committed, without waiting for the receivers. Without this call, or
     * after an {@link UnknownOutcomeException}, the cluster finds that out at the time limit.
     */
    public boolean send() {
        return isPrepared && saga.send(ReplyWhen.DECISION, Duration.ZERO).isCommitted();
    }
}
