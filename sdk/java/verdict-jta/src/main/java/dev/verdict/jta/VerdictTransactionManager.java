package dev.verdict.jta;

import dev.verdict.Hold;
import dev.verdict.Verdict;
import dev.verdict.VerdictException;
import dev.verdict.jta.internal.Threads;
import dev.verdict.jta.internal.xa.BranchXid;
import jakarta.transaction.HeuristicMixedException;
import jakarta.transaction.HeuristicRollbackException;
import jakarta.transaction.InvalidTransactionException;
import jakarta.transaction.NotSupportedException;
import jakarta.transaction.RollbackException;
import jakarta.transaction.Status;
import jakarta.transaction.SystemException;
import jakarta.transaction.Transaction;
import jakarta.transaction.TransactionManager;
import jakarta.transaction.TransactionSynchronizationRegistry;
import jakarta.transaction.UserTransaction;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.function.BiConsumer;
import java.util.function.Supplier;
import java.util.stream.Stream;

/**
 * A transaction manager for Jakarta Transactions whose log is a Verdict cluster. It needs no disk and no name.
 *
 * <pre>{@code
 * VerdictTransactionManager manager = VerdictTransactionManager.builder(verdict).build();
 * DataSource bank = VerdictDataSource.builder(manager, "bank", postgres).build();
 * ConnectionFactory orders = VerdictConnectionFactory.builder(manager, "orders", artemis).build();
 * }</pre>
 *
 * <p>Only a transaction that prepares a branch or calls a service needs the cluster. Besides the exceptions of the
 * specification, {@link #commit} can throw {@link OutcomeUnknownException}.
 */
public final class VerdictTransactionManager implements TransactionManager, UserTransaction, AutoCloseable {
    private static final Logger LOG = System.getLogger(VerdictTransactionManager.class.getName());
    /** For the calls to resources, beside the wait for the outcome. */
    private static final Duration SHUTDOWN_MARGIN = Duration.ofSeconds(15);

    final Cluster cluster;
    final boolean isInTestMode;
    final boolean namesBranches;
    final StatusLookUp statuses;
    final EarlierBranches earlierBranches;
    final Duration outcomeTimeout;
    final DeferredSetups setups;
    final ExecutorService workers = Executors.newCachedThreadPool(Threads.named("branches"));
    private final ScheduledThreadPoolExecutor timer = new ScheduledThreadPoolExecutor(1, Threads.named("timeouts"));
    private final ThreadLocal<JtaTransaction> current = new ThreadLocal<>();
    private final ThreadLocal<Duration> threadTimeout = new ThreadLocal<>();
    private final TransactionSynchronizationRegistry registry = new SynchronizationRegistry(this);
    private final Retrying retrying = new Retrying(this);
    private final Set<JtaTransaction> open = ConcurrentHashMap.newKeySet();
    private final Map<String, XaRecovery> recoveries = new ConcurrentHashMap<>();
    private final List<AutoCloseable> streams = new ArrayList<>();
    private final List<AutoCloseable> pools = new ArrayList<>();
    private final List<BiConsumer<Integer, Duration>> listeners = new CopyOnWriteArrayList<>();
    private final CompletableFuture<Void> closed = new CompletableFuture<>();
    private final Duration defaultTimeout;
    private final Duration lifetime;
    private final MissingBranch missingBranch;
    private final boolean isRecoveryOnly;
    /** Null unless another manager begins and ends the transactions. */
    private final Supplier<Transaction> host;
    private boolean isClosing;

    private VerdictTransactionManager(Builder settings) {
        defaultTimeout = settings.defaultTimeout;
        outcomeTimeout = settings.outcomeTimeout;
        lifetime = settings.lifetime;
        missingBranch = settings.missingBranch;
        isRecoveryOnly = settings.isRecoveryOnly;
        host = settings.host;
        isInTestMode = settings.client.isInTestMode();
        if (isInTestMode && isRecoveryOnly) {
            throw new IllegalStateException("test mode recovers nothing, so it cannot be combined with recovery-only");
        }
        setups = new DeferredSetups(settings.defersTables);
        cluster = isInTestMode ? new NoCluster(settings.client)
                : new Cluster(settings.client, settings.clusterId, outcomeTimeout, settings.startTimeout);
        // The abort of a named branch is looked up in the cluster, and test mode has none.
        namesBranches = settings.namesBranches && !isInTestMode;
        statuses = new StatusLookUp(cluster, workers);
        earlierBranches =
                new EarlierBranches(cluster, settings.awaitsEarlierBranches && !isInTestMode && !isRecoveryOnly);
        timer.setRemoveOnCancelPolicy(true);
        if (isRecoveryOnly) {
            Thread keepAlive = new Thread(closed::join, "verdict-recovery-only");
            keepAlive.setDaemon(false);
            keepAlive.start();
        }
    }

    /** Close the client after the transaction manager. */
    public static Builder builder(Verdict client) {
        return new Builder(client);
    }

    /** The settings of a transaction manager. */
    public static final class Builder {
        private final Verdict client;
        private String clusterId;
        private Duration defaultTimeout = Duration.ofSeconds(60);
        private Duration outcomeTimeout = Duration.ofSeconds(30);
        private Duration lifetime = Duration.ofHours(1);
        private MissingBranch missingBranch = MissingBranch.PRESUME_DONE;
        private boolean isRecoveryOnly;
        private Duration startTimeout;
        private boolean defersTables;
        private boolean namesBranches = true;
        private boolean awaitsEarlierBranches;
        private Supplier<Transaction> host;

        private Builder(Verdict client) {
            this.client = Objects.requireNonNull(client);
        }

        /** The cluster's id, as 32 hexadecimal digits. With it the application can start during an outage. */
        public Builder clusterId(String id) {
            if (!id.matches("\\p{XDigit}{32}")) {
                throw new IllegalArgumentException("the id of a cluster has 32 hexadecimal digits, unlike " + id);
            }
            clusterId = id.toLowerCase(Locale.ROOT);
            return this;
        }

        /** How long each step of the start waits for the cluster, unless its id is set. The default is 60 seconds. */
        public Builder startTimeout(Duration timeout) {
            startTimeout = requirePositive("start timeout", timeout);
            return this;
        }

        /**
         * Whether pools for MariaDB and MySQL leave {@code verdict_branches} alone until
         * {@link VerdictTransactionManager#setUpTables}, so that a migration can create it. The default is false.
         */
        public Builder deferTables(boolean enabled) {
            defersTables = enabled;
            return this;
        }

        /**
         * Whether building a pool waits, for at most the start timeout, until the branches that are prepared in its
         * database have ended. Otherwise a called service may cache rows that these change. The default is false.
         */
        public Builder awaitEarlierBranches(boolean enabled) {
            awaitsEarlierBranches = enabled;
            return this;
        }

        /** How long a transaction may work before it prepares. The default is 60 seconds. */
        public Builder defaultTimeout(Duration timeout) {
            defaultTimeout = requirePositive("default timeout", timeout);
            return this;
        }

        /** How long a commit waits for the cluster before its outcome is unknown. The default is 30 seconds. */
        public Builder outcomeTimeout(Duration timeout) {
            outcomeTimeout = requirePositive("outcome timeout", timeout);
            return this;
        }

        /**
         * The cluster's {@code retention.lifetime}, one hour by default. A transaction whose timeout is at least as
         * long is registered when it begins, since the cluster would refuse it as too old.
         */
        public Builder lifetime(Duration time) {
            lifetime = requirePositive("lifetime", time);
            return this;
        }

        /** The default is {@link MissingBranch#PRESUME_DONE}. */
        public Builder missingBranch(MissingBranch policy) {
            missingBranch = Objects.requireNonNull(policy);
            return this;
        }

        /**
         * Whether a transaction over several databases or services names its open branches, so that the cluster can end
         * its deadlocks. In PostgreSQL this extends {@code application_name}. The default is true.
         */
        public Builder nameBranches(boolean enabled) {
            namesBranches = enabled;
            return this;
        }

        /** Only settles what other instances have left, refuses transactions, and keeps the JVM running. */
        public Builder recoveryOnly(boolean enabled) {
            isRecoveryOnly = enabled;
            return this;
        }

        /**
         * For adapters of frameworks whose own manager begins and ends transactions, as in Quarkus. {@code current}
         * returns the {@link VerdictTransactionManager#beginHosted hosted} transaction of the thread's work, or null.
         */
        public Builder host(Supplier<Transaction> current) {
            host = Objects.requireNonNull(current);
            return this;
        }

        /** @throws IllegalStateException if the cluster's id is not set and cannot be fetched */
        public VerdictTransactionManager build() {
            return new VerdictTransactionManager(this);
        }

        private static Duration requirePositive(String setting, Duration time) {
            if (time.isNegative() || time.isZero()) {
                throw new IllegalArgumentException("the " + setting + " must be longer than 0, but is " + time);
            }
            return time;
        }
    }

    /** Creates and checks what {@link Builder#deferTables} has left. Call it after the migrations. */
    public void setUpTables() throws SQLException {
        setups.runAll();
    }

    /**
     * For an application with caches. Throws IllegalStateException if a wait of {@link Builder#awaitEarlierBranches}
     * has failed. From now on, such a failure also stops the building of its pool.
     */
    public void requireEarlierBranchesEnded() {
        earlierBranches.require();
    }

    /** How many transactions have begun and not ended, including suspended ones. */
    public int activeTransactions() {
        return open.size();
    }

    /**
     * For metrics. The listener gets the last {@link Status} of each transaction (committed, rolled back or unknown)
     * and its duration. It must not block. A called service reports only the outcomes that it learns.
     */
    public void onCompletion(BiConsumer<Integer, Duration> listener) {
        listeners.add(Objects.requireNonNull(listener));
    }

    private void notifyListeners(int status, Duration duration) {
        for (BiConsumer<Integer, Duration> listener : listeners) {
            try {
                listener.accept(status, duration);
            } catch (RuntimeException error) {
                LOG.log(Level.WARNING, "a completion listener failed", error);
            }
        }
    }

    /** For libraries such as Hibernate. */
    public TransactionSynchronizationRegistry synchronizationRegistry() {
        return registry;
    }

    /**
     * Makes any XA resource usable, and recovers it from now on. Databases and JMS have their own builders.
     *
     * @param name its name in the cluster, of the kind {@code xa}
     * @param identity names the server that keeps the branches, equally in all instances. Recovery settles no branch of
     *     another server. If it is empty, a missing branch is always a hazard.
     * @throws IllegalStateException if the cluster refuses the name
     */
    public RegisteredResource register(String name, String identity, RecoveryConnection.Factory recovery) {
        return new RegisteredResource(startRecovery(name, identity, recovery));
    }

    XaRecovery startRecovery(String name, String identity, RecoveryConnection.Factory factory) {
        XaRecovery recovery = new XaRecovery(BranchXid.checkResource(name), Objects.requireNonNull(identity),
                Objects.requireNonNull(factory), cluster, missingBranch);
        if (recoveries.putIfAbsent(name, recovery) != null) {
            throw new IllegalArgumentException("the resource " + name + " is already registered: use the "
                    + "pool or the factory that has this name. Spring Boot makes one for verdict.jms.resource");
        }
        try {
            cluster.checkResource(name, "xa");
            own(streams, cluster.attach(name, recovery));
            return recovery;
        } catch (RuntimeException error) {
            recoveries.remove(name);
            throw error;
        }
    }

    boolean owns(XaRecovery recovery) {
        return recoveries.get(recovery.name()) == recovery;
    }

    void closeLast(AutoCloseable pool) {
        own(pools, pool);
    }

    private void own(List<AutoCloseable> list, AutoCloseable part) {
        synchronized (this) {
            if (!isClosing) {
                list.add(part);
                return;
            }
        }
        closePart(part);
        throw new IllegalStateException("the transaction manager is closed");
    }

    @Override
    public void begin() throws NotSupportedException, SystemException {
        refuseIfHosted("begin");
        checkNotNested();
        begin(Objects.requireNonNullElse(threadTimeout.get(), defaultTimeout));
    }

    /** For the {@link Builder#host host}: begins a transaction that it ends through the result. */
    public Transaction beginHosted(Duration timeout) throws SystemException {
        if (!isHosted()) {
            throw new IllegalStateException("the transaction manager has no host: call begin()");
        }
        return begin(timeout);
    }

    /** For a host whose own transaction cannot commit: returns one that has ended, and refuses all work. */
    public Transaction beginRolledBack(String reason) throws SystemException {
        JtaTransaction transaction = (JtaTransaction) beginHosted(defaultTimeout);
        transaction.doom(reason, null);
        transaction.rollback();
        return transaction;
    }

    private JtaTransaction begin(Duration wanted) throws SystemException {
        checkNotRecoveryOnly();
        Duration timeout = retrying.limit(wanted);
        boolean isLong = timeout.compareTo(lifetime) >= 0;
        Hold hold = isLong ? registerLong(timeout) : cluster.newHold();
        return start(new JtaTransaction(this, hold, timeout, isLong), timeout);
    }

    boolean isHosted() {
        return host != null;
    }

    /** The host would not learn of the call, and its own transaction would go on. */
    private void refuseIfHosted(String method) {
        if (isHosted()) {
            throw new IllegalStateException("the framework controls the transactions: use @Transactional or its "
                    + "TransactionManager in the place of VerdictTransactionManager." + method + "()");
        }
    }

    /** Work that begins and commits a transaction, as a call of a {@code @Transactional} method does. */
    @FunctionalInterface
    public interface Work<T, E extends Exception> {
        /** Makes one attempt. */
        T run() throws E;
    }

    /** {@link Work} without a result. */
    @FunctionalInterface
    public interface Action<E extends Exception> {
        /** Makes one attempt. */
        void run() throws E;
    }

    /** Like {@link #retrying(Work)}, for a method that returns nothing. */
    public <E extends Exception> void retryingWithoutResult(Action<E> work) throws E {
        retrying(() -> {
            work.run();
            return null;
        });
    }

    /** Like {@link #retrying(int, Work)}, with ten attempts. */
    public <T, E extends Exception> T retrying(Work<T, E> work) throws E {
        return retrying(10, work);
    }

    /**
     * Runs work that begins and commits a transaction, and returns its value. After a deadlock, a serialization
     * failure, a lock timeout or another retryable abort, it pauses and runs the work again. It rolls back a
     * transaction that the work leaves open, and throws the last attempt's error.
     *
     * <p>It never repeats work of which a transaction has committed, or may have, unless that one was read-only or ran
     * Hibernate's id generator. If the thread is in a transaction already, as in a called service, the work runs once:
     * only the code that began that transaction can repeat it.
     *
     * @throws IllegalArgumentException if {@code attempts} is below 1
     */
    public <T, E extends Exception> T retrying(int attempts, Work<T, E> work) throws E {
        return retrying.run(attempts, null, work);
    }

    /**
     * Like {@link #retrying(int, Work)}, with a limit for all attempts together. Each transaction of the work times out
     * then at the latest, and no attempt begins later.
     *
     * @throws IllegalArgumentException if {@code attempts} is below 1, or {@code totalTimeout} is not positive
     */
    public <T, E extends Exception> T retrying(int attempts, Duration totalTimeout, Work<T, E> work) throws E {
        if (totalTimeout.isNegative() || totalTimeout.isZero()) {
            throw new IllegalArgumentException("totalTimeout must be positive, but is " + totalTimeout);
        }
        return retrying.run(attempts, totalTimeout, work);
    }

    JtaTransaction join(CallContext context, Duration timeout) throws NotSupportedException, SystemException {
        checkNotNested();
        checkNotRecoveryOnly();
        return start(new JtaTransaction(this, context, timeout), timeout);
    }

    private void checkNotNested() throws NotSupportedException {
        if (current() != null) {
            throw new NotSupportedException("the thread is in " + current() + ", and transactions cannot be nested");
        }
    }

    private void checkNotRecoveryOnly() throws SystemException {
        if (isRecoveryOnly) {
            throw new SystemException("this instance only recovers, and runs no transactions");
        }
    }

    private JtaTransaction start(JtaTransaction transaction, Duration timeout) throws SystemException {
        long begunAt = System.nanoTime();
        Future<?> alarm;
        synchronized (this) {
            if (isClosing) {
                throw new SystemException("the transaction manager is closed");
            }
            open.add(transaction);
            alarm = scheduleTimeout(transaction, "it", timeout);
        }
        transaction.released.thenRun(() -> {
            alarm.cancel(false);
            open.remove(transaction);
            if (transaction.getStatus() != Status.STATUS_PREPARED) {
                notifyListeners(transaction.getStatus(), Duration.ofNanos(System.nanoTime() - begunAt));
            }
        });
        if (!isHosted()) {
            associate(transaction);
        }
        retrying.noticeBegin(transaction);
        return transaction;
    }

    Future<?> scheduleTimeout(JtaTransaction transaction, String subject, Duration timeout) {
        return timer.schedule(() -> transaction.timeOut(subject + " timed out after " + timeout.toMillis() + " ms"),
                timeout.toMillis(), TimeUnit.MILLISECONDS);
    }

    private Hold registerLong(Duration timeout) throws SystemException {
        try {
            return cluster.begin(timeout);
        } catch (VerdictException cause) {
            SystemException error = new SystemException("could not begin a transaction with a timeout of "
                    + timeout.toSeconds() + " s, which the cluster has to register: " + cause.getMessage());
            error.initCause(cause);
            throw error;
        }
    }

    /**
     * Sets the isolation level and the read-only flag of the connections that the thread's transaction takes from a
     * {@link VerdictDataSource}. A connection's own setters override them until its first statement.
     *
     * @param isolation a constant of {@link java.sql.Connection}. {@code TRANSACTION_NONE} keeps the level of each pool
     * @throws IllegalStateException if the thread has no transaction, or that has taken a connection
     */
    public void configureConnections(int isolation, boolean readOnly) {
        requireCurrent().configureConnections(new JtaTransaction.ConnectionSettings(isolation, readOnly));
    }

    @Override
    public void commit()
            throws RollbackException, HeuristicMixedException, HeuristicRollbackException, SystemException {
        refuseIfHosted("commit");
        requireCurrent().commit();
    }

    /** @throws IllegalStateException also if work may be committed, as after COMMIT as a statement */
    @Override
    public void rollback() {
        refuseIfHosted("rollback");
        requireCurrent().rollback();
    }

    @Override
    public void setRollbackOnly() {
        requireCurrent().setRollbackOnly();
    }

    @Override
    public int getStatus() {
        return current() == null ? Status.STATUS_NO_TRANSACTION : current().getStatus();
    }

    @Override
    public Transaction getTransaction() {
        return current();
    }

    @Override
    public void setTransactionTimeout(int seconds) throws SystemException {
        refuseIfHosted("setTransactionTimeout");
        if (seconds < 0) {
            throw new SystemException("the timeout of " + seconds + " s is negative");
        }
        if (seconds == 0) {
            threadTimeout.remove();
        } else {
            threadTimeout.set(Duration.ofSeconds(seconds));
        }
    }

    /** Changes only the thread. The branches stay active, since most databases cannot suspend them. */
    @Override
    public Transaction suspend() {
        refuseIfHosted("suspend");
        JtaTransaction transaction = current();
        associate(null);
        return transaction;
    }

    @Override
    public void resume(Transaction transaction) throws InvalidTransactionException {
        refuseIfHosted("resume");
        if (current() != null) {
            throw new IllegalStateException("the thread is already in " + current());
        }
        if (transaction == null) {
            return;
        }
        if (!(transaction instanceof JtaTransaction own) || own.manager != this || own.isCompleted()) {
            throw new InvalidTransactionException(transaction + " has ended, or belongs to another manager");
        }
        associate(own);
    }

    JtaTransaction current() {
        JtaTransaction associated = current.get();
        return associated == null && isHosted() ? (JtaTransaction) host.get() : associated;
    }

    JtaTransaction requireCurrent() {
        JtaTransaction transaction = current();
        if (transaction == null) {
            throw new IllegalStateException("the thread has no transaction");
        }
        return transaction;
    }

    void associate(JtaTransaction next) {
        JtaTransaction previous = current.get();
        if (next == null) {
            current.remove();
        } else {
            next.threads.incrementAndGet();
            current.set(next);
        }
        if (previous != null) {
            previous.threads.decrementAndGet();
        }
    }

    void dissociate(JtaTransaction transaction) {
        if (current.get() == transaction) {
            associate(null);
        }
    }

    /** A suspended transaction can be committed, and its synchronizations then need it as the thread's. */
    void runAssociated(JtaTransaction transaction, Runnable work) {
        JtaTransaction previous = current.get();
        associate(transaction);
        try {
            work.run();
        } finally {
            associate(previous);
        }
    }

    /**
     * Refuses new transactions, rolls back those that still work, and waits for the commits that are under way. Then
     * it stops recovery and closes the pools.
     */
    @Override
    public void close() {
        synchronized (this) {
            if (isClosing) {
                return;
            }
            isClosing = true;
        }
        open.forEach(transaction -> transaction.interrupt("the transaction manager was closed"));
        CompletableFuture.allOf(open.stream().map(each -> each.released).toArray(CompletableFuture<?>[]::new))
                .completeOnTimeout(null, outcomeTimeout.plus(SHUTDOWN_MARGIN).toMillis(), TimeUnit.MILLISECONDS).join();
        List<JtaTransaction> left = open.stream().filter(each -> !each.released.isDone()).toList();
        if (!left.isEmpty()) {
            LOG.log(Level.WARNING, "stopped before the end of " + left + ". The cluster settles what is prepared");
        }
        cluster.close();
        Stream.of(streams, recoveries.values(), pools).flatMap(Collection::stream)
                .forEach(VerdictTransactionManager::closePart);
        timer.shutdownNow();
        workers.shutdown();
        closed.complete(null);
    }

    private static void closePart(AutoCloseable part) {
        try {
            part.close();
        } catch (Exception error) {
            LOG.log(Level.WARNING, "could not close " + part, error);
        }
    }
}
