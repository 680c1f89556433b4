package dev.verdict.quarkus.internal;

import com.arjuna.ats.arjuna.coordinator.BasicAction;
import dev.verdict.jta.IncomingCall;
import dev.verdict.jta.VerdictTransactionManager;
import jakarta.transaction.HeuristicRollbackException;
import jakarta.transaction.RollbackException;
import jakarta.transaction.Status;
import jakarta.transaction.Synchronization;
import jakarta.transaction.SystemException;
import jakarta.transaction.Transaction;
import java.util.Optional;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentLinkedQueue;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;

/** A transaction of Verdict, as Narayana sees it. */
public final class OnlyResource implements XAResource {
    static final String OTHER_RESOURCE = "the transaction uses an XA resource that does not go through Verdict, and "
            + "nothing would recover it after a crash: take its connections from a VerdictConnectionFactory, wrap it "
            + "with VerdictTransactionManager.register, or use it outside of the transaction";

    /** A call to a service. {@code recorded} completes in another thread, shortly after {@code reply}. */
    public record Call(CompletableFuture<?> reply, CompletableFuture<?> recorded) {
    }

    private final VerdictTransactionManager manager;
    private final Transaction transaction;
    /** Narayana's transaction, which is that of the thread that makes this resource. */
    private final BasicAction action = BasicAction.Current();
    /** Null unless the transaction is a caller's. */
    private final IncomingCall request;
    private final Queue<Call> calls = new ConcurrentLinkedQueue<>();

    OnlyResource(VerdictTransactionManager manager, Transaction transaction, IncomingCall request) {
        this.manager = manager;
        this.transaction = transaction;
        this.request = request;
    }

    Transaction transaction() {
        return transaction;
    }

    public void add(Call call) {
        calls.add(call);
    }

    public int countCalls() {
        return calls.size();
    }

    /** The application may have seen a reply that the transaction has not, and that call would count as running. */
    public void recordReplies() {
        calls.stream().filter(each -> each.reply.isDone()).forEach(each -> each.recorded.join());
    }

    /** Narayana prepares only if it has a second resource, for which it would need its log. */
    @Override
    public int prepare(Xid xid) throws XAException {
        if (request != null) {
            request.setRollbackOnly(OTHER_RESOURCE);
        }
        rollback(xid);
        throw failure(XAException.XA_RBPROTO, new IllegalStateException(OTHER_RESOURCE));
    }

    @Override
    public void commit(Xid xid, boolean isOnePhase) throws XAException {
        try {
            recordReplies();
            if (request == null) {
                transaction.commit();
            } else {
                prepareForCaller();
            }
        } catch (RollbackException | HeuristicRollbackException error) {
            throw failure(XAException.XA_RBROLLBACK, error);
        } catch (Exception error) {
            throw doubt(XAException.XA_HEURHAZ, error);
        }
    }

    /** Narayana is about to report a commit that the caller may still undo. Its synchronizations get that outcome. */
    private void prepareForCaller() throws RollbackException, SystemException {
        if (transaction.getStatus() != Status.STATUS_ACTIVE) {
            request.prepare();
            throw new RollbackException(request.refusal().orElseThrow());
        }
        Optional<Synchronization> waiting = NarayanaInternals.takeSynchronizations(action);
        try {
            waiting.ifPresent(manager.synchronizationRegistry()::registerInterposedSynchronization);
        } catch (IllegalStateException timedOut) {
            waiting.get().afterCompletion(Status.STATUS_ROLLEDBACK);
        }
        request.prepare();
        if (request.refusal().isPresent()) {
            throw new RollbackException(request.refusal().get());
        }
    }

    @Override
    public void rollback(Xid xid) throws XAException {
        try {
            rollBack();
        } catch (SystemException | RuntimeException mayBeCommitted) {
            throw doubt(XAException.XA_HEURMIX, mayBeCommitted);
        }
    }

    void rollBack() throws SystemException {
        recordReplies();
        if (request == null) {
            transaction.rollback();
        } else {
            request.setRollbackOnly("the request has failed, or has marked its transaction for rollback");
            request.prepare();
        }
    }

    /** Narayana would tell its synchronizations that such a transaction has committed. */
    private XAException doubt(int code, Exception cause) {
        NarayanaInternals.takeSynchronizations(action).ifPresent(each -> each.afterCompletion(Status.STATUS_UNKNOWN));
        return failure(code, cause);
    }

    private XAException failure(int code, Exception cause) {
        NarayanaInternals.explainRollback(action, cause);
        XAException error = new XAException(cause.getMessage());
        error.errorCode = code;
        error.initCause(cause);
        return error;
    }

    @Override
    public void start(Xid xid, int flags) {
    }

    @Override
    public void end(Xid xid, int flags) {
    }

    @Override
    public void forget(Xid xid) {
    }

    @Override
    public Xid[] recover(int flags) {
        return new Xid[0];
    }

    @Override
    public boolean isSameRM(XAResource other) {
        return other == this;
    }

    @Override
    public int getTransactionTimeout() {
        return 0;
    }

    @Override
    public boolean setTransactionTimeout(int seconds) {
        return false;
    }

    @Override
    public String toString() {
        return "Verdict's " + transaction;
    }
}
