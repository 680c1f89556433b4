package dev.verdict.peers;

import java.util.Map;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;

/** A connection to a resource manager in memory. One of its calls fails, once, and has the effect that XA defines. */
final class ScriptedResource implements XAResource {
    enum State { UNUSED, OPEN, PREPARED, COMMITTED, ROLLED_BACK, READ_ONLY, MIXED }

    private final String name;
    /** The prepared branches of the resource manager, each with the connection that holds its state. */
    private final Map<Xid, ScriptedResource> prepared;
    private final String fault;
    private volatile State state = State.UNUSED;
    private volatile String fired = "";
    private int branches;

    ScriptedResource(String name, Map<Xid, ScriptedResource> prepared, String fault) {
        this.name = name;
        this.prepared = prepared;
        this.fault = fault;
    }

    /** A resource that writes nothing looks the same after a commit and a rollback. */
    State outcome() {
        boolean hasEnded = state == State.COMMITTED || state == State.ROLLED_BACK;
        return hasEnded && fault.equals("readOnly") ? State.READ_ONLY : state;
    }

    /** The fault if it has occurred, such as {@code onePhase:XA_HEURRB}. Otherwise empty. */
    String fired() {
        return fired;
    }

    /** The state is that of one branch, so it means nothing after a second one has started. */
    synchronized boolean hasSecondBranch() {
        return branches > 1;
    }

    private boolean isDue(String call) {
        return fired.isEmpty() && fault.startsWith(call + ":");
    }

    private XAException fire(String call) {
        String code = fault.split(":")[1];
        fired = call + ":" + code;
        if (code.startsWith("XA_RB") || code.equals("XA_HEURRB")) {
            state = state == State.UNUSED ? state : State.ROLLED_BACK;
        } else if (code.startsWith("XA_HEUR")) {
            state = code.equals("XA_HEURCOM") ? State.COMMITTED : State.MIXED;
        } else if (code.equals("XAER_RMFAIL") && state == State.OPEN) {
            // Work that is not prepared ends with its connection.
            state = State.ROLLED_BACK;
        }
        try {
            return new XAException(XAException.class.getField(code).getInt(null));
        } catch (ReflectiveOperationException error) {
            throw new AssertionError(error);
        }
    }

    @Override
    public synchronized void start(Xid xid, int flags) throws XAException {
        if (isDue("start")) {
            throw fire("start");
        }
        branches += flags == TMNOFLAGS ? 1 : 0;
        state = state == State.UNUSED ? State.OPEN : state;
    }

    @Override
    public synchronized void end(Xid xid, int flags) throws XAException {
        if (isDue("end")) {
            throw fire("end");
        }
    }

    @Override
    public synchronized int prepare(Xid xid) throws XAException {
        if (state != State.OPEN) {
            throw new XAException(XAException.XAER_NOTA);
        }
        if (fault.equals("readOnly")) {
            fired = fault;
            state = State.READ_ONLY;
            return XA_RDONLY;
        }
        // With XAER_RMFAIL only the reply is lost.
        if (!isDue("prepare") || fault.endsWith("XAER_RMFAIL")) {
            state = State.PREPARED;
            prepared.put(xid, this);
        }
        if (isDue("prepare")) {
            throw fire("prepare");
        }
        return XA_OK;
    }

    @Override
    public void commit(Xid xid, boolean onePhase) throws XAException {
        prepared.getOrDefault(xid, this).settle(xid, true, onePhase);
    }

    @Override
    public void rollback(Xid xid) throws XAException {
        prepared.getOrDefault(xid, this).settle(xid, false, false);
    }

    private synchronized void settle(Xid xid, boolean commit, boolean onePhase) throws XAException {
        boolean isPrepared = state == State.PREPARED;
        if (!isPrepared && state != State.OPEN) {
            throw new XAException(XAException.XAER_NOTA);
        }
        if (commit && onePhase == isPrepared) {
            throw new XAException(XAException.XAER_PROTO);
        }
        String call = commit ? "commit" : "rollback";
        // XA allows XA_RETRY only for a prepared branch, and a rollback finds a heuristic end only there.
        boolean isPossible = isPrepared || !fault.matches("commit:XA_RETRY|rollback:XA_HEUR.*");
        try {
            if (isDue(call) && isPossible) {
                throw fire(onePhase ? "onePhase" : call);
            }
            state = commit ? State.COMMITTED : State.ROLLED_BACK;
        } finally {
            if (state != State.PREPARED) {
                prepared.values().remove(this);
            }
        }
    }

    @Override
    public void forget(Xid xid) {
    }

    @Override
    public Xid[] recover(int flags) {
        return prepared.keySet().toArray(Xid[]::new);
    }

    @Override
    public boolean isSameRM(XAResource other) {
        return other instanceof ScriptedResource scripted && scripted.name.equals(name);
    }

    @Override
    public int getTransactionTimeout() {
        return 0;
    }

    @Override
    public boolean setTransactionTimeout(int seconds) {
        return false;
    }
}
