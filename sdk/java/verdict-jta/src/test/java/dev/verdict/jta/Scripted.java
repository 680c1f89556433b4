package dev.verdict.jta;

import dev.verdict.jta.internal.xa.XaErrors;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;

/** A resource manager in memory. Its calls can be made to fail, or to run a test's code first. */
final class Scripted implements XAResource {
    interface Step {
        void run() throws Exception;
    }

    final List<String> calls = new CopyOnWriteArrayList<>();
    /** The prepared branches, with XA_OK or the code of their heuristic end. */
    final Map<Xid, Integer> prepared;
    final Map<String, Step> script = new ConcurrentHashMap<>();
    volatile Xid last;
    volatile int vote = XA_OK;

    Scripted() {
        this(new ConcurrentHashMap<>());
    }

    private Scripted(Map<Xid, Integer> prepared) {
        this.prepared = prepared;
    }

    Scripted secondConnection() {
        return new Scripted(prepared);
    }

    void fail(String call, int code) {
        script.put(call, () -> {
            throw new XAException(code);
        });
    }

    static int code(String name) throws ReflectiveOperationException {
        return name.equals("0") ? 0 : XAException.class.getField(name).getInt(null);
    }

    private void call(String name, Xid xid) throws XAException {
        calls.add(name);
        last = xid;
        try {
            script.getOrDefault(name, () -> { }).run();
        } catch (XAException error) {
            if (xid != null && XaErrors.isHeuristic(error)) {
                prepared.put(xid, error.errorCode);
            } else if (xid != null && XaErrors.isRolledBack(error)) {
                prepared.remove(xid);
            }
            throw error;
        } catch (Exception error) {
            throw new IllegalStateException(error);
        }
    }

    private void settle(String name, Xid xid) throws XAException {
        call(name, xid);
        if (!prepared.remove(xid, XA_OK)) {
            throw new XAException(prepared.getOrDefault(xid, XAException.XAER_NOTA));
        }
    }

    @Override
    public void start(Xid xid, int flags) throws XAException {
        call(flags == TMNOFLAGS ? "start" : flags == TMRESUME ? "resume" : "join", xid);
    }

    @Override
    public void end(Xid xid, int flags) throws XAException {
        call(flags == TMSUCCESS ? "end" : flags == TMFAIL ? "fail" : "suspend", xid);
    }

    @Override
    public int prepare(Xid xid) throws XAException {
        if (vote == XA_OK) {
            prepared.put(xid, XA_OK);
        }
        call("prepare", xid);
        return vote;
    }

    @Override
    public void commit(Xid xid, boolean onePhase) throws XAException {
        if (onePhase) {
            call("onePhase", xid);
        } else {
            settle("commit", xid);
        }
    }

    @Override
    public void rollback(Xid xid) throws XAException {
        settle("rollback", xid);
    }

    @Override
    public void forget(Xid xid) throws XAException {
        call("forget", xid);
        prepared.remove(xid);
    }

    @Override
    public Xid[] recover(int flags) throws XAException {
        if (flags == TMENDRSCAN && script.containsKey("recover")) {
            call("recover", null);
        }
        return prepared.keySet().toArray(Xid[]::new);
    }

    @Override
    public boolean isSameRM(XAResource other) {
        return true;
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
