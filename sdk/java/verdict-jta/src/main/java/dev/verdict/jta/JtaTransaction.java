package dev.verdict.jta;

import dev.verdict.Hold;
import dev.verdict.jta.internal.AfterReply;
import dev.verdict.jta.internal.xa.BranchXid;
import dev.verdict.jta.internal.xa.XaErrors;
import jakarta.transaction.HeuristicMixedException;
import jakarta.transaction.HeuristicRollbackException;
import jakarta.transaction.RollbackException;
import jakarta.transaction.Status;
import jakarta.transaction.Synchronization;
import jakarta.transaction.SystemException;
import jakarta.transaction.Transaction;
import java.security.SecureRandom;
import java.sql.Connection;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;

/**
 * The state of one transaction. Its monitor guards only that state: it is never held during a call to a resource, so
 * the timeout does not wait for a thread that hangs.
 *
 * <p>A timeout rolls the branches back at once. The synchronizations learn of it when the application calls commit or
 * rollback, in its own thread.
 */
final class JtaTransaction implements Transaction {
    private static final SecureRandom RANDOM = new SecureRandom();
    private static final CompletableFuture<String> NO_STATEMENT = CompletableFuture.completedFuture("");

    /** See {@link VerdictTransactionManager#configureConnections}. */
    record ConnectionSettings(int isolation, boolean isReadOnly) {
    }

    final UUID xid;
    final VerdictTransactionManager manager;
    final Completion completion;
    final BranchNames names;
    final AbortWatch aborts = new AbortWatch(this);
    /** The values of {@link TransactionSynchronizationRegistry#putResource}. */
    final Map<Object, Object> values = Collections.synchronizedMap(new HashMap<>());
    /** How many threads are associated. None while the transaction is suspended. */
    final AtomicInteger threads = new AtomicInteger();
    /** Completes when no branch needs this process any more. */
    final CompletableFuture<Void> released = new CompletableFuture<>();
    /** See {@link IncomingCall#enterMethod}. */
    volatile boolean isInMethod;
    volatile boolean isInReadOnlyMethod;
    private volatile boolean mayHaveWritten;

    /** Null in a called service. */
    private final Hold hold;
    private final CallContext context;
    private final Callees callees;
    private final long begunAt = System.nanoTime();
    private final Duration timeout;
    private final Synchronizations synchronizations = new Synchronizations();
    private final List<XaBranch> branches = new ArrayList<>();
    private volatile int status = Status.STATUS_ACTIVE;
    private volatile String rollbackReason;
    private volatile CompletableFuture<String> interruptedStatement = NO_STATEMENT;
    private volatile Throwable rollbackCause;
    private volatile boolean isCompleted;
    private volatile ConnectionSettings settings = new ConnectionSettings(Connection.TRANSACTION_NONE, false);
    /** How many branches other services had prepared when the last method began. Negative if that may write. */
    private int preparedBeforeReading = -1;
    private int lastNumber;
    private boolean isCompleting;

    /** {@code isRegistered}: the cluster has received Begin. */
    JtaTransaction(VerdictTransactionManager manager, Hold hold, Duration timeout, boolean isRegistered) {
        this(manager, hold, new CallContext(hold.xid(), 0), timeout, isRegistered);
    }

    /** The part of a caller's transaction that one request does. */
    JtaTransaction(VerdictTransactionManager manager, CallContext context, Duration timeout) {
        this(manager, null, context, timeout, false);
    }

    private JtaTransaction(
            VerdictTransactionManager manager, Hold hold, CallContext context, Duration timeout, boolean isRegistered) {
        this.manager = manager;
        this.hold = hold;
        this.context = context;
        xid = context.xid();
        callees = new Callees(xid, manager.cluster, manager.workers);
        this.timeout = timeout;
        names = new BranchNames(manager, isJoined());
        completion = new Completion(this, branches, callees, hold, isRegistered);
    }

    @Override
    public int getStatus() {
        return status;
    }

    boolean isJoined() {
        return hold == null;
    }

    synchronized void enterMethod(boolean isReadOnly) {
        isInMethod = true;
        isInReadOnlyMethod = isReadOnly;
        preparedBeforeReading = isReadOnly ? callees.prepared().size() : -1;
    }

    /** The statement may have been a write, or may have ended the branch. */
    synchronized void noticeFailedRead() {
        preparedBeforeReading = -1;
    }

    /** The flag stops neither a broker nor another service. */
    synchronized boolean hasMethodOnlyRead() {
        return preparedBeforeReading == callees.prepared().size()
                && branches.stream().allMatch(each -> each.resource.isDatabase());
    }

    /** It grows with work that a savepoint at this resource cannot undo. */
    synchronized long countWorkBeside(NamedResource resource) {
        return callees.prepared().size() + branches.stream().map(each -> each.resource).filter(each -> each != resource)
                .mapToLong(each -> each.isDatabase() ? each.updates.sum() : 1).sum();
    }

    /** The cluster, or a statement's own timeout, may cancel a statement just before the manager's timer fires. */
    void timeOutIfDue() {
        if (millisLeft() <= 0) {
            timeOut("it timed out after " + timeout.toMillis() + " ms");
        }
    }

    /** Completes when the reason of a timeout is whole. A rollback would end the wait that it describes. */
    CompletableFuture<?> whenExplained() {
        return interruptedStatement;
    }

    /** What the transaction has waited for is added to the reason when the cluster has told it. */
    void timeOut(String reason) {
        String call;
        synchronized (this) {
            call = callees.describeWait();
            if (isRunning() && rollbackReason == null) {
                interruptedStatement = aborts.describeStatement();
            }
        }
        interrupt(reason + call);
    }

    void noticeWrite() {
        if (!isInReadOnlyMethod) {
            mayHaveWritten = true;
        }
    }

    /** After its end: whether running its work again could have a second effect. */
    synchronized boolean hasLeftEffects() {
        if (status == Status.STATUS_ROLLEDBACK) {
            return aborts.hasDoubtfulEnd();
        }
        boolean hasOnlyRead = settings.isReadOnly() && callees.isEmpty()
                && branches.stream().allMatch(each -> each.resource.isDatabase());
        return !hasOnlyRead;
    }

    boolean mayHaveWritten() {
        return mayHaveWritten || !callees.isEmpty();
    }

    /** Negative after the timeout. */
    long millisLeft() {
        return timeout.minusNanos(System.nanoTime() - begunAt).toMillis();
    }

    /** Whether work is still possible. */
    boolean isRunning() {
        int now = status;
        return now == Status.STATUS_ACTIVE || now == Status.STATUS_MARKED_ROLLBACK;
    }

    /** Whether the transaction is marked for rollback, or beyond that. */
    boolean isDoomed() {
        int now = status;
        return now == Status.STATUS_MARKED_ROLLBACK || now == Status.STATUS_ROLLING_BACK
                || now == Status.STATUS_ROLLEDBACK;
    }

    boolean isCompleted() {
        return isCompleted;
    }

    /** Why no further work is accepted. */
    String describeState() {
        return this + (rollbackReason == null ? " has ended or is committing" : " cannot commit: " + rollbackReason());
    }

    @Override
    public void setRollbackOnly() {
        markRollbackOnly("the application, or a library after an error, marked it for rollback", null);
    }

    /** Marks the transaction for rollback, unless it has begun to end. */
    synchronized void doom(String reason, Throwable cause) {
        if (isRunning()) {
            markRollbackOnly(reason, cause);
        }
    }

    synchronized void configureConnections(ConnectionSettings next) {
        if (branches.stream().anyMatch(each -> each.resource.isDatabase())
                && !(isJoined() && next.equals(settings))) {
            throw new IllegalStateException(this + " has a connection already: configure it before it takes one");
        }
        settings = next;
    }

    ConnectionSettings connectionSettings() {
        return settings;
    }

    private synchronized void markRollbackOnly(String reason, Throwable cause) {
        if (status == Status.STATUS_ACTIVE) {
            rollbackReason = reason;
            rollbackCause = cause;
            status = Status.STATUS_MARKED_ROLLBACK;
        } else if (!isDoomed()) {
            throw new IllegalStateException(describeState());
        }
    }

    void requireActive() throws RollbackException {
        if (isDoomed() && !isCompleted) {
            RollbackException error = new RollbackException(describeState());
            error.initCause(rollbackCause);
            throw error;
        }
        if (status != Status.STATUS_ACTIVE) {
            throw new IllegalStateException(describeState());
        }
    }

    @Override
    public synchronized void registerSynchronization(Synchronization synchronization) throws RollbackException {
        requireActive();
        synchronizations.add(synchronization, false);
    }

    synchronized void registerInterposed(Synchronization synchronization) {
        if (!isRunning()) {
            throw new IllegalStateException(describeState());
        }
        synchronizations.add(synchronization, true);
    }

    @Override
    public boolean enlistResource(XAResource resource) throws RollbackException, SystemException {
        Objects.requireNonNull(resource);
        requireActive();
        if (!(resource instanceof NamedResource named) || named.recovery != null && !manager.owns(named.recovery)) {
            throw fail("an unregistered resource (" + resource.getClass().getName() + ") could not be recovered after "
                    + "a crash: enlist the result of VerdictTransactionManager.register(...).wrap(resource)", null);
        }
        XaBranch open = findOpen(named);
        if (open == null) {
            addBranch(named, true);
            return true;
        }
        try {
            open.resume();
            return true;
        } catch (XAException | RuntimeException error) {
            throw fail("could not resume " + open.xid + ": " + XaErrors.describe(error), error);
        }
    }

    /** After a failure the resource is released. Unless it {@code startsNow}, call {@link #startBranch}. */
    XaBranch addBranch(NamedResource resource, boolean startsNow) throws RollbackException, SystemException {
        XaBranch branch = new XaBranch(new BranchXid(manager.cluster.id, xid, nextNumber(), resource.name), resource);
        try {
            manager.cluster.requireAccepted(resource.name);
            if (startsNow) {
                branch.start(timeout.toSeconds());
            }
        } catch (XAException | RuntimeException error) {
            branch.release();
            throw fail("could not start " + branch.xid + ": " + XaErrors.describe(error), error);
        }
        synchronized (this) {
            if (isRunning()) {
                branches.add(branch);
                return branch;
            }
        }
        branch.interrupt();
        branch.release();
        throw new RollbackException(describeState());
    }

    void startBranch(XaBranch branch) throws SystemException {
        branch.starting.lock();
        try {
            if (!isRunning()) {
                throw new SystemException(describeState());
            }
            if (!branch.hasStarted()) {
                names.add(branch);
                Runnable awaitNames = names.beginMissing();
                try {
                    branch.start(timeout.toSeconds());
                } finally {
                    awaitNames.run();
                }
            }
        } catch (XAException | RuntimeException error) {
            throw fail("could not start " + branch.xid + ": " + XaErrors.describe(error), error);
        } finally {
            branch.starting.unlock();
        }
    }

    /**
     * Random in a called service, because a request may run twice. The cluster commits any prepared branch with a
     * listed number, so equal numbers would let both copies commit.
     */
    private synchronized int nextNumber() {
        return isJoined() ? RANDOM.nextInt(1 << 16, Integer.MAX_VALUE) : ++lastNumber;
    }

    Callees.Call beginCall(String target, Object request) throws RollbackException {
        if (!isJoined()) {
            hold.start();
        }
        if (status == Status.STATUS_ACTIVE) {
            names.activate();
            names.writeMissing();
        }
        synchronized (this) {
            requireActive();
            try {
                Callees.Call call = new Callees.Call(context.call(++lastNumber), target, request);
                callees.begin(call);
                return call;
            } catch (IllegalArgumentException limit) {
                markRollbackOnly("could not call " + target + ": " + limit.getMessage(), limit);
                throw new RollbackException(describeState());
            }
        }
    }

    /** See {@link OutgoingCall#end}. */
    synchronized Optional<String> endCall(Callees.Call call, Votes votes, Throwable cause) {
        if (isRunning()) {
            callees.end(call, votes);
        }
        if (votes.isConflict()) {
            aborts.noticeConflictInService();
        }
        if (votes.refusal() != null) {
            doom("the call to " + call.target() + " failed: " + votes.refusal(), cause);
        }
        return status == Status.STATUS_ACTIVE ? Optional.empty() : Optional.of(describeState());
    }

    /** See {@link OutgoingCall#fail}. */
    synchronized void endUnsentCall(Callees.Call call, String why) {
        if (isRunning()) {
            callees.endUnsent(call, why);
        }
    }

    private synchronized XaBranch findOpen(XAResource resource) {
        return branches.stream().filter(each -> each.isOpen() && each.resource.isSameRM(resource))
                .findFirst().orElse(null);
    }

    private SystemException fail(String text, Exception cause) {
        markRollbackOnly(text, cause);
        SystemException error = new SystemException(text);
        error.initCause(cause);
        return error;
    }

    @Override
    public boolean delistResource(XAResource resource, int flags) throws SystemException {
        if (flags != XAResource.TMSUCCESS && flags != XAResource.TMSUSPEND && flags != XAResource.TMFAIL) {
            throw new IllegalArgumentException("the flag must be TMSUCCESS, TMSUSPEND or TMFAIL, not " + flags);
        }
        if (!isRunning()) {
            throw new IllegalStateException(describeState());
        }
        XaBranch branch = findOpen(resource);
        if (branch == null) {
            return false;
        }
        if (flags == XAResource.TMFAIL) {
            markRollbackOnly(branch.xid + " was delisted with TMFAIL", null);
        }
        try {
            branch.end(flags);
        } catch (XAException | RuntimeException error) {
            if (flags != XAResource.TMFAIL || !XaErrors.isRolledBack(error)) {
                throw fail("could not end " + branch.xid + ": " + XaErrors.describe(error), error);
            }
        }
        return true;
    }

    /** See {@link Completion#interrupt}. */
    void interrupt(String reason) {
        completion.interrupt(reason);
    }

    /** Returns true to the one caller that has to roll back. The list of branches no longer changes. */
    synchronized boolean leaveRunning(String reason) {
        if (!isRunning()) {
            return false;
        }
        markRollbackOnly(reason, null);
        status = Status.STATUS_ROLLING_BACK;
        return true;
    }

    synchronized boolean startPreparing() {
        callees.findRunning().ifPresent(call -> doom("the call to " + call.target() + " was still running", null));
        callees.findUnsent().ifPresent(why -> doom(why, null));
        if (status != Status.STATUS_ACTIVE) {
            return false;
        }
        status = Status.STATUS_PREPARING;
        return true;
    }

    /** Returns false if the transaction was rolled back by an earlier call. */
    synchronized boolean startCompleting() {
        if (isJoined()) {
            doom("a called service tried to end the transaction", null);
            throw new SecurityException("only the service that began " + this + " can end it");
        }
        if (isCompleted) {
            manager.dissociate(this);
            if (status == Status.STATUS_ROLLEDBACK) {
                return false;
            }
        }
        if (isCompleting) {
            throw new IllegalStateException("commit or rollback of " + this + " was already called");
        }
        isCompleting = true;
        return true;
    }

    @Override
    public void commit()
            throws RollbackException, HeuristicMixedException, HeuristicRollbackException, SystemException {
        completion.commit();
    }

    @Override
    public void rollback() {
        completion.rollback();
    }

    void runBeforeCompletion() {
        try {
            Synchronization next;
            while (status == Status.STATUS_ACTIVE && (next = synchronizations.next()) != null) {
                next.beforeCompletion();
            }
        } catch (Exception | Error error) {
            markRollbackOnly("a synchronization failed: " + error, error);
            // Hibernate marks the transaction before it throws, and Spring looks for its exception.
            if (rollbackCause == null) {
                rollbackCause = error;
            }
        }
    }

    /** In a called service: the most that one of its synchronizations needs after the reply. */
    AfterReply.Need needAfterReply() {
        return synchronizations.needAfterReply();
    }

    /** Only for the thread that {@link #leaveRunning} or {@link #startPreparing} has chosen. */
    void setStatus(int next) {
        status = next;
    }

    String rollbackReason() {
        return rollbackReason == null ? null : rollbackReason + interruptedStatement.join();
    }

    Throwable rollbackCause() {
        return rollbackCause;
    }

    /** The thread is cleared first, so that synchronizations can begin transactions and take connections. */
    void complete() {
        isCompleted = true;
        manager.dissociate(this);
        synchronizations.afterCompletion(xid, status);
    }

    @Override
    public String toString() {
        return "transaction " + xid;
    }
}
