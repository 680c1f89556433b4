package dev.verdict.jta;

import dev.verdict.Hold;
import dev.verdict.VerdictException;
import dev.verdict.jta.internal.xa.BranchXid;
import dev.verdict.jta.internal.xa.XaErrors;
import dev.verdict.v1.Branch;
import dev.verdict.v1.Outcome;
import dev.verdict.v1.Reason;
import dev.verdict.v1.SettledBranch;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.TransactionStatus;
import dev.verdict.v1.Vote;
import jakarta.transaction.HeuristicMixedException;
import jakarta.transaction.HeuristicRollbackException;
import jakarta.transaction.RollbackException;
import jakarta.transaction.Status;
import java.util.ArrayList;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import java.util.stream.Stream;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;

/**
 * The commit of one transaction, after its synchronizations have run.
 *
 * <pre>
 *   set read-only branches aside ── one is left ──▶ commit it in one phase ──┐
 *      └─ end, prepare ── nothing is prepared ───────────────────────────────┤
 *            └─ Commit at the cluster ──▶ settle, ReportSettled ─────────────┴─▶ end the read-only branches
 * </pre>
 *
 * <p>Where one phase is not durable, an only branch is prepared and committed, and the cluster is called if that fails.
 *
 * <p>The cluster can abort a transaction with named branches at any moment, so even an only writer of such a
 * transaction commits through the log.
 *
 * <p>A transaction across services takes neither shortcut. A called service runs {@link #prepareForCaller}. If it needs
 * the outcome, it runs {@link #follow} after its caller's Commit.
 */
final class Commit {
    /** The final {@link Status}, and the exception for the caller, or null. */
    record Result(int status, Exception error) {
        static final Result COMMITTED = new Result(Status.STATUS_COMMITTED, null);

        static Result rolledBack(UUID xid, String why, Throwable cause) {
            RollbackException error = new RollbackException("transaction " + xid + " was rolled back: " + why);
            error.initCause(cause);
            return new Result(Status.STATUS_ROLLEDBACK, error);
        }

        /** A rollback is not reported if a branch may have committed work before it. */
        Result unlessDamaged(UUID xid, List<XaBranch> branches, Callees callees) {
            List<String> damage = Stream.concat(branches.stream().map(XaBranch::damage), callees.damage().stream())
                    .filter(Objects::nonNull).toList();
            if (damage.isEmpty()) {
                return this;
            }
            HeuristicMixedException mixed = new HeuristicMixedException("transaction " + xid + " had to roll back, but "
                    + String.join(", and ", damage) + ": that work may be committed");
            mixed.initCause(error == null ? null : error.getCause());
            return new Result(Status.STATUS_UNKNOWN, mixed);
        }
    }

    /** After a longer pause, the cluster may have presumed an abort. */
    private static final long MAX_ALONE_NANOS = TimeUnit.SECONDS.toNanos(1);

    private final UUID xid;
    private final List<XaBranch> branches;
    private final Callees callees;
    private final boolean isJoined;
    private final boolean spansServices;
    private final boolean isNamed;
    private final Cluster cluster;
    private final AbortWatch aborts;
    private final Executor workers;
    private final Consumer<Integer> onStatus;
    private final List<XaBranch> writers = new ArrayList<>();
    private final List<XaBranch> readers = new ArrayList<>();
    private final List<XaBranch> lookUps = new ArrayList<>();
    private final List<XaBranch> forgotten = new ArrayList<>();
    private final Map<BranchXid, Settlement> forgottenEnds = new LinkedHashMap<>();
    private boolean mayForget;
    private boolean hasOnlyRead;
    private boolean hasCalledCluster;
    private boolean isDecidedToCommit;

    Commit(JtaTransaction transaction, List<XaBranch> branches, Callees callees, Consumer<Integer> onStatus) {
        xid = transaction.xid;
        this.branches = branches.stream().filter(XaBranch::hasStarted).toList();
        this.callees = callees;
        isJoined = transaction.isJoined();
        spansServices = isJoined || !callees.isEmpty();
        isNamed = transaction.names.isActive();
        cluster = transaction.manager.cluster;
        aborts = transaction.aborts;
        workers = transaction.manager.workers;
        this.onStatus = onStatus;
    }

    boolean hasCalledCluster() {
        return hasCalledCluster;
    }

    Result run(Hold hold) {
        Result result = endWriters().orElseGet(() -> commitWriters(hold));
        return endReaders(result);
    }

    private Result commitWriters(Hold hold) {
        return decidesAlone() && writers.get(0).resource.isOnePhaseDurable()
                ? commitOnePhase(writers.get(0)) : commitTwoPhases(hold);
    }

    /** Whether the commit of one branch decides, without the log. */
    private boolean decidesAlone() {
        boolean needsLog = spansServices || isNamed && !hasOnlyRead;
        return writers.size() == 1 && !needsLog;
    }

    /** Returns the refusal, if the work is rolled back. With {@code mayForget}, the leader may settle the branches. */
    Optional<Result> prepareForCaller(boolean mayForget) {
        this.mayForget = mayForget;
        Optional<Result> refusal = endWriters().or(this::prepareWriters);
        if (refusal.isEmpty()) {
            // Otherwise a caller with more calls than the pool has connections would wait for itself.
            lookUps.forEach(XaBranch::commitReadOnly);
            lookUps.forEach(XaBranch::release);
            releaseForgotten();
            return Optional.empty();
        }
        // This needs no recorded abort: no vote has left this process, so no Commit can list the branches.
        Map<BranchXid, Settlement> settlements = new LinkedHashMap<>();
        for (XaBranch branch : listPrepared()) {
            branch.settle(false, true);
            settlements.put(branch.xid, branch.settlement());
        }
        return Optional.of(endReaders(judge(false, settlements, refusal)));
    }

    private void releaseForgotten() {
        writers.stream().filter(each -> each.vote().getForgotten()).forEach(forgotten::add);
        writers.removeAll(forgotten);
        if (!forgotten.isEmpty()) {
            aborts.awaitCancels();
        }
        forgotten.forEach(XaBranch::leaveToCluster);
    }

    /** After {@link #prepareForCaller}: whether a branch has to wait for the outcome. */
    boolean hasKeptBranches() {
        return !readers.isEmpty() || !listPrepared().isEmpty();
    }

    List<Branch> forgottenVotes() {
        return forgotten.stream().map(XaBranch::vote).toList();
    }

    void noticeForgottenEnds(TransactionStatus status) {
        forgotten.forEach(each -> forgottenEnds.put(each.xid, Cluster.findSettlement(status, each.xid.number())));
    }

    List<Branch> preparedVotes() {
        return votes().stream().filter(each -> each.getVote() == Vote.PREPARED).toList();
    }

    /** With those of the services that this one has called. */
    private List<Branch> votes() {
        return Stream.concat(branches.stream().map(XaBranch::vote), callees.prepared().stream())
                .filter(Objects::nonNull).toList();
    }

    /** Applies the outcome of the caller's transaction. */
    Result follow(TransactionStatus decided) {
        return endReaders(apply(decided, Optional.empty()));
    }

    private List<XaBranch> listPrepared() {
        return writers.stream().filter(XaBranch::mayBePrepared).toList();
    }

    private Result endReaders(Result result) {
        // Last, so that their advisory locks and notifications wait until the rows of the others are visible.
        boolean commit = isDecidedToCommit || result.status() == Status.STATUS_COMMITTED;
        readers.forEach(commit ? XaBranch::commitReadOnly : XaBranch::abandon);
        return result.unlessDamaged(xid, branches, callees);
    }

    /** Sets the read-only branches aside. Returns the refusal, if a branch has refused. */
    private Optional<Result> endWriters() {
        boolean hasSeveral = spansServices || branches.size() > 1;
        XaBranch current = null;
        try {
            if (hasSeveral) {
                allowLateChecks();
            }
            for (XaBranch branch : branches) {
                current = branch;
                branch.resource.checkWork();
                if (isJoined && branch.resource.isLookUp(branch.xid)) {
                    lookUps.add(branch);
                } else {
                    (hasSeveral && branch.resource.isReadOnly(branch.xid) ? readers : writers).add(branch);
                }
            }
            if (writers.isEmpty() && !readers.isEmpty() && !spansServices) {
                // Its commit decides, so a failure is reported.
                writers.add(readers.remove(0));
                hasOnlyRead = true;
            }
            for (XaBranch branch : List.copyOf(writers)) {
                current = branch;
                if (!decidesAlone()) {
                    branch.resource.checkDatabase();
                }
                boolean prepares = !decidesAlone() || !branch.resource.isOnePhaseDurable();
                if (prepares && !branch.resource.beforePrepare(branch.xid)) {
                    writers.remove(branch);
                    readers.add(branch);
                }
            }
            // A message or a notification has to follow the rows, so a service with one settles all its branches.
            if (mayForget && readers.isEmpty() && writers.stream().allMatch(each -> each.resource.canDetach())) {
                writers.forEach(XaBranch::forgetAfterPrepare);
            }
            for (XaBranch branch : writers) {
                current = branch;
                branch.end(XAResource.TMSUCCESS);
            }
        } catch (XAException | RuntimeException error) {
            abandonUnprepared();
            return Optional.of(refused(current, error));
        }
        readers.forEach(XaBranch::voteReadOnly);
        return Optional.empty();
    }

    /** Deferred triggers may lock rows, so they run in the order of the branches. */
    private void allowLateChecks() {
        for (int at = branches.size() - 1; at >= 0; at--) {
            if (branches.get(at).resource.hasDeferredTriggers()) {
                branches.get(at).resource.allowLateChecks();
                return;
            }
        }
    }

    private void abandonUnprepared() {
        onStatus.accept(Status.STATUS_ROLLING_BACK);
        branches.forEach(XaBranch::abandon);
    }

    /** Before a commit without the log. Returns the abort, if the work is rolled back. */
    private Optional<Result> abandonIfAborted() {
        Optional<Result> abort = aborts.findAbort();
        if (abort.isPresent()) {
            abandonUnprepared();
        }
        return abort;
    }

    private Result refused(XaBranch branch, Exception error) {
        aborts.noticeRefusal(XaErrors.refusal(branch.xid.resource(), error));
        return Result.rolledBack(xid, branch.xid.resource() + ": " + XaErrors.describe(error), error);
    }

    private Result commitOnePhase(XaBranch branch) {
        Optional<Result> abort = abandonIfAborted();
        if (abort.isPresent()) {
            return abort.get();
        }
        onStatus.accept(Status.STATUS_COMMITTING);
        try {
            branch.commitOnePhase();
            return Result.COMMITTED;
        } catch (XAException | RuntimeException error) {
            if (XaErrors.isRolledBack(error)) {
                return refused(branch, error);
            }
            if (XaErrors.isHeuristic(error)) {
                Settlement settlement = XaErrors.settlement(error, true).orElseThrow();
                return judge(true, Map.of(branch.xid, settlement), Optional.empty());
            }
            String advice = "its only branch failed to commit, and only the data in " + branch.xid.resource()
                    + " shows whether it did: " + XaErrors.describe(error);
            return new Result(Status.STATUS_UNKNOWN, new OutcomeUnknownException(xid, advice, error));
        }
    }

    /** Returns the refusal, if a branch has refused. */
    private Optional<Result> prepareWriters() {
        for (List<XaBranch> group : Parallel.groupForPrepare(writers)) {
            Parallel.run(group, workers, XaBranch::prepare);
            for (XaBranch branch : group) {
                if (branch.refusal() != null) {
                    abandonUnprepared();
                    return Optional.of(refused(branch, branch.refusal()));
                }
                if (branch.isIdle()) {
                    readers.add(branch);
                }
            }
        }
        return Optional.empty();
    }

    private Result commitTwoPhases(Hold hold) {
        hold.start();
        Optional<String> problem = callees.commitReceipts();
        if (problem.isPresent()) {
            abandonUnprepared();
            return Result.rolledBack(xid, "could not record the reply of a called service: " + problem.get(), null);
        }
        long start = System.nanoTime();
        Optional<Result> refusal = prepareWriters();
        if (listPrepared().isEmpty() && (refusal.isPresent() || !spansServices)) {
            return refusal.or(this::abandonIfAborted).orElse(Result.COMMITTED);
        }
        if (refusal.isEmpty()) {
            onStatus.accept(Status.STATUS_PREPARED);
        }
        boolean triesAlone = refusal.isEmpty() && decidesAlone() && System.nanoTime() - start < MAX_ALONE_NANOS;
        if (triesAlone && writers.get(0).commitAlone()) {
            return Result.COMMITTED;
        }
        hasCalledCluster = true;
        TransactionStatus decided;
        try {
            decided = cluster.decide(xid, votes(), hold::close);
        } catch (VerdictException failure) {
            if (refusal.isPresent()) {
                return refusal.get();
            }
            String advice = "look it up with `verdict tx show " + xid + "` (" + failure.getMessage() + ")";
            return new Result(Status.STATUS_UNKNOWN, new OutcomeUnknownException(xid, advice, failure));
        }
        Result result = apply(decided, refusal);
        if (triesAlone && !isDecidedToCommit) {
            String advice = "the cluster aborted it while its only branch was committing, and only the data in "
                    + writers.get(0).xid.resource() + " shows which came first";
            return new Result(Status.STATUS_UNKNOWN, new OutcomeUnknownException(xid, advice, result.error()));
        }
        return result;
    }

    private Result apply(TransactionStatus decided, Optional<Result> refusal) {
        aborts.noticeStatus(decided);
        Reason reason = decided.getReason();
        boolean commit = decided.getOutcome() == Outcome.COMMITTED;
        isDecidedToCommit = commit;
        if (!commit && refusal.isEmpty()) {
            refusal = Optional.of(Result.rolledBack(xid, reason.getText() + " (" + reason.getCode() + ")", null));
        }
        listPrepared().forEach(branch -> branch.noticeSettlement(decided));
        Map<BranchXid, Settlement> settlements = settle(listPrepared(), decided, commit);
        if (reason.getSourceCode().equals("FORMER_SERVER")) {
            writers.stream().map(branch -> branch.resource).filter(NamedResource::takesNames)
                    .forEach(NamedResource::disconnect);
        }
        settlements.putAll(isJoined ? forgottenEnds : callees.awaitSettlements(decided));
        return judge(commit, settlements, refusal);
    }

    private Map<BranchXid, Settlement> settle(List<XaBranch> prepared, TransactionStatus outcome, boolean commit) {
        onStatus.accept(commit ? Status.STATUS_COMMITTING : Status.STATUS_ROLLING_BACK);
        Map<BranchXid, Settlement> settlements = new LinkedHashMap<>();
        List<SettledBranch> report = new ArrayList<>();
        boolean isSwept = !commit && (spansServices || outcome.getReason().getCode().equals("PRESUMED"));
        for (List<XaBranch> group : Parallel.group(prepared)) {
            Parallel.run(group, workers,
                    branch -> branch.settle(commit, isSwept && !Cluster.isListed(outcome, branch.xid.number())));
        }
        TransactionStatus decided =
                isJoined ? cluster.addCredentials(outcome, prepared.stream().map(XaBranch::vote).toList()) : outcome;
        for (XaBranch branch : prepared) {
            int number = branch.xid.number();
            if (branch.settlement() == Settlement.SETTLEMENT_UNSPECIFIED) {
                // After a slow reply the cluster may have settled the branch already.
                settlements.put(branch.xid, Cluster.settlementOf(decided, number));
                continue;
            }
            settlements.put(branch.xid, branch.settlement());
            report.addAll(describeSettled(decided, number, branch.settlement()));
        }
        if (!report.isEmpty()) {
            cluster.reportSettled(xid, report);
        }
        for (XaBranch branch : prepared) {
            if (branch.needsForget() && branch.resource.recovery != null) {
                branch.resource.recovery.forgetOnceRecorded(branch.xid, branch.settlement());
            }
            // After a lost session, the branch may have been ended by hand.
            boolean mayHaveEnded = branch.isDoubtful() || branch.hasEvidence() && branch.mayBePrepared();
            if (mayHaveEnded && settlements.get(branch.xid) == Settlement.SETTLEMENT_UNSPECIFIED) {
                DoubtfulEnd doubt = new DoubtfulEnd(cluster, branch, decided,
                        found -> cluster.reportSettled(xid, describeSettled(decided, branch.xid.number(), found)));
                settlements.put(branch.xid, Cluster.withoutInterrupt(doubt::resolve));
            }
        }
        return settlements;
    }

    /** Empty if the cluster has sent no credential for the branch. */
    private static List<SettledBranch> describeSettled(TransactionStatus decided, int number, Settlement settlement) {
        return decided.getCredentialsList().stream().filter(each -> each.getNumber() == number)
                .map(each -> SettledBranch.newBuilder().setNumber(number).setSettlement(settlement)
                        .setCredential(each.getCredential()).build()).toList();
    }

    /** An unsettled branch counts as ending as decided, since the cluster repeats the decision. */
    private Result judge(boolean commit, Map<BranchXid, Settlement> settlements, Optional<Result> refusal) {
        Collection<Settlement> all = settlements.values();
        if (all.stream().allMatch(each -> each == Settlement.DONE || each == Settlement.SETTLEMENT_UNSPECIFIED)) {
            return commit ? Result.COMMITTED : refusal.orElseThrow();
        }
        String text = "transaction " + xid + " had to " + (commit ? "commit" : "roll back")
                + ", but a resource decided by itself: " + settlements;
        if (commit && all.stream().allMatch(each -> each == Settlement.HEURISTIC_ROLLBACK)) {
            return new Result(Status.STATUS_ROLLEDBACK, new HeuristicRollbackException(text));
        }
        return new Result(Status.STATUS_UNKNOWN, new HeuristicMixedException(text));
    }
}
