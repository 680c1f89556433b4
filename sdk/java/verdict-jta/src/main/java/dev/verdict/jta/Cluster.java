package dev.verdict.jta;

import dev.verdict.Attachment;
import dev.verdict.Hold;
import dev.verdict.Participant;
import dev.verdict.RefusedException;
import dev.verdict.ResourceCheck;
import dev.verdict.UnknownOutcomeException;
import dev.verdict.Verdict;
import dev.verdict.VerdictException;
import dev.verdict.Xids;
import dev.verdict.jta.internal.xa.BranchXid;
import dev.verdict.jta.internal.xa.XaErrors;
import dev.verdict.v1.BeginRequest;
import dev.verdict.v1.Branch;
import dev.verdict.v1.BranchId;
import dev.verdict.v1.BranchInstruction;
import dev.verdict.v1.BranchStatus;
import dev.verdict.v1.CheckDatabaseRequest;
import dev.verdict.v1.CommitRequest;
import dev.verdict.v1.EnlistRequest;
import dev.verdict.v1.ErrorDetail;
import dev.verdict.v1.InquireRequest;
import dev.verdict.v1.Reason;
import dev.verdict.v1.ReportDoubtRequest;
import dev.verdict.v1.ReportSettledRequest;
import dev.verdict.v1.SettledBranch;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.State;
import dev.verdict.v1.TransactionStatus;
import dev.verdict.v1.Vote;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Consumer;
import java.util.function.Supplier;

/** What the transaction manager asks of the cluster, and what it repeats in the background. */
sealed class Cluster implements AutoCloseable permits NoCluster {
    private static final Logger LOG = System.getLogger(Cluster.class.getName());
    private static final Duration SHORT_ATTEMPT = Duration.ofSeconds(3);
    private static final Duration START_LIMIT = Duration.ofSeconds(10);

    /** As 32 hexadecimal digits. */
    final String id;
    final Retries retries = new Retries();
    private final Verdict client;
    private final Duration outcomeTimeout;
    private final StartWait start;
    private final boolean canStartInOutage;
    /** The resources that were refused after a start during an outage, with the reasons. */
    private final Map<String, String> refused = new ConcurrentHashMap<>();
    private final DatabaseLocations locations = new DatabaseLocations(Duration.ofSeconds(10));
    private volatile boolean hadOutage;

    Cluster(Verdict client, String configuredId, Duration outcomeTimeout, Duration startTimeout) {
        this.client = client;
        this.outcomeTimeout = outcomeTimeout;
        canStartInOutage = configuredId != null;
        start = new StartWait(startTimeout);
        try {
            // Unless a time is set, a client with a longer deadline keeps it.
            id = canStartInOutage ? configuredId : HexFormat.of().formatHex(start.repeat("get the id of the cluster",
                    limit -> startTimeout == null ? client.clusterId() : client.clusterId(limit)));
        } catch (UnknownOutcomeException error) {
            throw new IllegalStateException("could not get the id of the cluster. Its nodes are down or unreachable, "
                    + "or they or this process are slow. Raise verdict.start-timeout (" + start.limit().toMillis()
                    + " ms) to wait longer, or set verdict.cluster-id to start during an outage. Tests without a "
                    + "cluster need verdict.test-mode=true. Last attempt: " + error.getMessage(), error);
        }
        // Otherwise a new cluster at the same address would commit branches whose names it does not sweep.
        client.expectCluster(HexFormat.of().parseHex(id));
    }

    private void callAtStart(String goal, Consumer<Duration> call) {
        if (canStartInOutage) {
            call.accept(SHORT_ATTEMPT);
            return;
        }
        start.repeat(goal, limit -> {
            call.accept(limit);
            return null;
        });
    }

    /** During an outage the check is left for later, if the cluster's id is configured. */
    void checkResource(String name, String kind) {
        String problem = "the cluster does not accept " + name + " as a resource of the kind " + kind + ": ";
        if (!hadOutage) {
            try {
                callAtStart("check the name " + name, limit -> ResourceCheck.run(client, Map.of(name, kind), limit));
                return;
            } catch (RefusedException error) {
                throw new IllegalStateException(problem + error.getMessage(), error);
            } catch (UnknownOutcomeException error) {
                if (!canStartInOutage) {
                    throw error;
                }
                hadOutage = true;
                LOG.log(Level.WARNING, "started without the cluster, so only transactions with one branch can commit "
                        + "for now: " + error.getMessage());
            }
        }
        retries.add("check the resource " + name, () -> {
            try {
                ResourceCheck.run(client, Map.of(name, kind), SHORT_ATTEMPT);
                refused.remove(name);
            } catch (RefusedException error) {
                if (refused.put(name, problem + error.getMessage()) == null) {
                    LOG.log(Level.ERROR, refused.get(name));
                }
            }
            return !refused.containsKey(name);
        });
    }

    /** See {@link DatabaseLocations#check}. */
    void checkDatabase(CheckDatabaseRequest location) {
        locations.check(location,
                request -> withoutInterrupt(() -> ResourceCheck.compareDatabase(client, request, outcomeTimeout)));
    }

    /** Without an answer the check is left for the first prepare. */
    void checkDatabaseAtStart(CheckDatabaseRequest location) {
        try {
            if (!hadOutage) {
                locations.check(location, request -> ResourceCheck.compareDatabase(client, request,
                        canStartInOutage ? SHORT_ATTEMPT : START_LIMIT));
            }
        } catch (VerdictException error) {
            LOG.log(Level.WARNING,
                    "could not check the database of " + location.getResource() + " yet: " + error.getMessage());
        }
    }

    Duration startLimit() {
        return start.limit();
    }

    boolean hadOutage() {
        return hadOutage;
    }

    void requireAccepted(String resource) {
        String problem = refused.get(resource);
        if (problem != null) {
            throw new IllegalStateException(problem);
        }
    }

    Attachment attach(String name, Participant participant) {
        Attachment attachment = client.attach(Map.of(name, participant), 1);
        try {
            if (!hadOutage) {
                callAtStart("reach the leader", attachment::awaitAttached);
            }
            return attachment;
        } catch (VerdictException error) {
            // A node can check names although the cluster has no leader.
            if (canStartInOutage && error instanceof UnknownOutcomeException) {
                return attachment;
            }
            attachment.close();
            throw new IllegalStateException("could not serve the resource " + name + ": " + error.getMessage(), error);
        }
    }

    Hold newHold() {
        return new Hold(client);
    }

    /** Registers a new transaction. If its xid is frozen, the client has learned a later time for the next one. */
    Hold begin(Duration timeout) {
        BeginRequest.Builder request = BeginRequest.newBuilder().setTimeoutMs(timeout.toMillis());
        Hold hold = newHold();
        if (client.begin(request.setXid(Xids.toBytes(hold.xid())).build()).getReason().getCode().equals("FROZEN")) {
            hold = newHold();
            client.begin(request.setXid(Xids.toBytes(hold.xid())).build());
        }
        return hold;
    }

    /** Ends a transaction that the cluster knows only from Begin. */
    void endRegistered(UUID xid, boolean hasCommitted) {
        if (hasCommitted) {
            repeat(xid, CommitRequest.newBuilder().setXid(Xids.toBytes(xid)).build(), () -> { });
        } else {
            retries.add("end transaction " + xid, () -> untilAnswered(xid,
                    () -> client.rollback(xid, "the application ended it without a prepared branch")));
        }
    }

    /**
     * Returns a status with an outcome. {@code onEnd} runs after the last attempt, which may be in the background.
     *
     * @throws VerdictException if the outcome is unknown. A refusal does not exclude that an earlier attempt committed.
     */
    TransactionStatus decide(UUID xid, List<Branch> votes, Runnable onEnd) {
        CommitRequest request = CommitRequest.newBuilder().setXid(Xids.toBytes(xid)).addAllBranches(votes).build();
        boolean isRepeated = false;
        try {
            return withoutInterrupt(() -> commitOrRollBack(xid, request, outcomeTimeout));
        } catch (VerdictException error) {
            if (!isFinal(error)) {
                repeat(xid, request, onEnd);
                isRepeated = true;
            }
            throw error;
        } finally {
            if (!isRepeated) {
                onEnd.run();
            }
        }
    }

    /** The reply may be COMMITTED. */
    TransactionStatus rollBack(UUID xid, String reason) {
        return client.rollback(xid, reason);
    }

    /**
     * Aborts a transaction in which called services may have prepared branches. These are listed with a refusal, so
     * that the leader or the services settle them. After Rollback, an agent would kill their sessions in MariaDB.
     * Returns the outcome, if there are such branches.
     */
    Optional<TransactionStatus> abort(UUID xid, List<Branch> prepared, String reason) {
        if (prepared.isEmpty()) {
            try {
                rollBack(xid, reason);
            } catch (VerdictException error) {
                endRegistered(xid, false);
            }
            return Optional.empty();
        }
        Reason why = Reason.newBuilder().setCode("ROLLBACK")
                .setText(XaErrors.shorten("its caller rolled back: " + reason)).build();
        List<Branch> votes = new ArrayList<>(prepared);
        votes.set(0, votes.get(0).toBuilder().setVote(Vote.REFUSED).setMayBePrepared(true).setReason(why).build());
        return Optional.of(decide(xid, votes, () -> { }));
    }

    BranchInstruction.Instruction inquire(UUID xid, int number) {
        return client.inquire(InquireRequest.newBuilder()
                .setBranch(BranchId.newBuilder().setXid(Xids.toBytes(xid)).setNumber(number)).build()).getInstruction();
    }

    /** Adds the credentials of branches that a caller has listed. Without them, the cluster repeats the outcome. */
    TransactionStatus addCredentials(TransactionStatus decided, List<Branch> votes) {
        EnlistRequest.Builder request = EnlistRequest.newBuilder().setXid(decided.getXid());
        votes.stream().filter(each -> isListed(decided, each.getNumber()))
                .forEach(each -> request.addBranches(each.toBuilder().clearVote()));
        try {
            return request.getBranchesCount() == 0 ? decided : decided.toBuilder()
                    .addAllCredentials(client.enlist(request.build()).getCredentialsList()).build();
        } catch (VerdictException error) {
            LOG.log(Level.WARNING, "could not report the branches of transaction " + Xids.fromBytes(decided.getXid())
                    + " as settled: " + error.getMessage());
            return decided;
        }
    }

    /** The branches hold locks, so an interrupt that came during the work does not stop the commit. */
    static <T> T withoutInterrupt(Supplier<T> call) {
        boolean wasInterrupted = Thread.interrupted();
        try {
            return call.get();
        } finally {
            if (wasInterrupted) {
                Thread.currentThread().interrupt();
            }
        }
    }

    private TransactionStatus commitOrRollBack(UUID xid, CommitRequest request, Duration limit) {
        try {
            return client.commit(request, limit);
        } catch (RefusedException refusal) {
            // The transaction is not aborted yet. That has to be recorded before a prepared branch rolls back.
            String text = "its commit was refused: " + refusal.getMessage();
            TransactionStatus status = client.rollback(xid, text);
            Reason reason = status.getReason();
            if (!reason.getCode().equals("ROLLBACK")) {
                return status;
            }
            // A cluster with tenants hides the text of a transaction that had no branch, even from its author.
            return status.toBuilder().setReason(reason.toBuilder().setText(text)).build();
        }
    }

    /** The cluster settles the branches, since their connections are closed by then. */
    private void repeat(UUID xid, CommitRequest request, Runnable onEnd) {
        retries.add("commit transaction " + xid, () -> {
            untilAnswered(xid, () -> commitOrRollBack(xid, request, SHORT_ATTEMPT));
            onEnd.run();
            return true;
        });
    }

    private static boolean untilAnswered(UUID xid, Supplier<TransactionStatus> call) {
        try {
            LOG.log(Level.INFO, "learned the outcome of transaction " + xid + ": " + call.get().getOutcome());
        } catch (VerdictException error) {
            if (!isFinal(error)) {
                throw error;
            }
            LOG.log(Level.ERROR, "could not learn the outcome of transaction " + xid + ": " + error.getMessage());
        }
        return true;
    }

    static boolean isFinal(VerdictException error) {
        return error instanceof RefusedException refusal && refusal.code() != ErrorDetail.Code.OVERLOADED;
    }

    /**
     * Waits until the cluster has recorded the doubt. During an outage it is repeated in the background. Returns
     * whether the cluster rules out that the branch is presumed done.
     */
    boolean reportDoubt(BranchXid branch, String error) {
        ReportDoubtRequest report = ReportDoubtRequest.newBuilder().setResource(branch.resource()).setError(error)
                .setBranch(BranchId.newBuilder().setXid(Xids.toBytes(branch.xid())).setNumber(branch.number())).build();
        Supplier<Optional<Boolean>> attempt = () -> {
            try {
                return Optional.of(client.reportDoubt(report, SHORT_ATTEMPT).getNotPresumed());
            } catch (VerdictException failure) {
                LOG.log(Level.WARNING, "could not report the doubt about " + branch + ": " + failure.getMessage());
                return isFinal(failure) ? Optional.of(false) : Optional.empty();
            }
        };
        Optional<Boolean> answer = withoutInterrupt(attempt);
        if (answer.isEmpty()) {
            retries.add("report the doubt about " + branch, () -> attempt.get().isPresent());
        }
        return answer.orElse(false);
    }

    /** False too once its transaction has ended. */
    boolean hasVotedPrepared(BranchXid branch) {
        return get(branch.xid()).getBranchesList().stream()
                .anyMatch(each -> each.getNumber() == branch.number() && each.getVote() == Vote.PREPARED);
    }

    /** A lost report of damage is repeated: an instance that finds the branch missing would presume it done. */
    void reportSettled(UUID xid, List<SettledBranch> branches) {
        ReportSettledRequest report =
                ReportSettledRequest.newBuilder().setXid(Xids.toBytes(xid)).addAllBranches(branches).build();
        client.reportSettled(report);
        for (SettledBranch branch : branches) {
            if (branch.getSettlement() != Settlement.DONE) {
                retries.add("report branch " + branch.getNumber() + " of transaction " + xid, () -> {
                    boolean isAwaited = isSettlementAwaited(xid, branch.getNumber());
                    if (isAwaited) {
                        client.reportSettled(report);
                    }
                    return !isAwaited;
                });
            }
        }
    }

    private boolean isSettlementAwaited(UUID xid, int number) {
        try {
            TransactionStatus status = get(xid);
            return status.getState() == State.DECIDED
                    && settlementOf(status, number) == Settlement.SETTLEMENT_UNSPECIFIED;
        } catch (VerdictException error) {
            if (isFinal(error)) {
                return false;
            }
            throw error;
        }
    }

    TransactionStatus get(UUID xid) {
        return client.get(xid);
    }

    /** Unspecified while the cluster waits for the branch. An ended transaction no longer lists its branches. */
    Settlement findSettlement(BranchXid branch) {
        return findSettlement(get(branch.xid()), branch.number());
    }

    static Settlement findSettlement(TransactionStatus status, int number) {
        Settlement recorded = settlementOf(status, number);
        boolean hasEnded = status.getState() == State.ENDED;
        return hasEnded && recorded == Settlement.SETTLEMENT_UNSPECIFIED ? Settlement.DONE : recorded;
    }

    static boolean isListed(TransactionStatus status, int number) {
        return status.getBranchesList().stream().anyMatch(branch -> branch.getNumber() == number);
    }

    static boolean hasSettled(TransactionStatus status, int number) {
        return status.getBranchesList().stream().anyMatch(branch -> branch.getNumber() == number
                && branch.getVote() == Vote.PREPARED && branch.getSettlement() == Settlement.DONE);
    }

    static Settlement settlementOf(TransactionStatus status, int number) {
        return status.getBranchesList().stream().filter(branch -> branch.getNumber() == number)
                .map(BranchStatus::getSettlement).findFirst().orElse(Settlement.SETTLEMENT_UNSPECIFIED);
    }

    @Override
    public void close() {
        retries.close();
    }
}
