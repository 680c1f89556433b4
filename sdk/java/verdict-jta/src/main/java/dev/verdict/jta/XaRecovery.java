package dev.verdict.jta;

import com.google.protobuf.ByteString;
import dev.verdict.Participant;
import dev.verdict.Xids;
import dev.verdict.jta.internal.xa.BranchXid;
import dev.verdict.jta.internal.xa.XaErrors;
import dev.verdict.v1.BranchId;
import dev.verdict.v1.OnePhaseRequest;
import dev.verdict.v1.OnePhaseResponse;
import dev.verdict.v1.PrepareRequest;
import dev.verdict.v1.PrepareResponse;
import dev.verdict.v1.Reason;
import dev.verdict.v1.RecoverRequest;
import dev.verdict.v1.RecoverResponse;
import dev.verdict.v1.SettleRequest;
import dev.verdict.v1.SettleResponse;
import dev.verdict.v1.Settlement;
import dev.verdict.v1.Stamp;
import dev.verdict.v1.State;
import dev.verdict.v1.TransactionStatus;
import dev.verdict.v1.Vote;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Collections;
import java.util.HexFormat;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BooleanSupplier;
import javax.transaction.xa.XAException;
import javax.transaction.xa.XAResource;

/**
 * Serves a resource of the kind {@code xa} to the leader, which sweeps it. Any instance can settle the branches of any
 * other. It needs no records: only the owner of a branch prepares it, once, and only the cluster's log decides. A
 * branch that is prepared after its rollback is found by the next sweep.
 */
final class XaRecovery implements Participant, AutoCloseable {
    private static final Logger LOG = System.getLogger(XaRecovery.class.getName());
    /** Artemis takes a branch off its list before it commits it, and may put it back after a crash. */
    static final Duration BETWEEN_SCANS = Duration.ofSeconds(10);
    /** How long a request waits for a scan after an error that may contradict the decision. */
    private static final Duration LOOK_LIMIT = Duration.ofSeconds(3);
    private static final Duration LOOK_PAUSE = Duration.ofMillis(100);
    private static final Duration ROLLBACK_LIMIT = Duration.ofMinutes(1);
    private static final int MAX_REMEMBERED = 10_000;
    private static final String ARTEMIS_SESSION = "org.apache.activemq.artemis.core.client.impl.ClientSessionImpl";

    /** The cluster repeats the request. */
    private static final class NotAnswered extends Exception {
        private static final long serialVersionUID = 1L;

        NotAnswered(String text) {
            super(text, null, false, false);
        }
    }

    private final String name;
    private final String configuredIdentity;
    private final Cluster cluster;
    private final MissingBranch policy;
    private final RecoverySession session;
    /** When a scan first lacked a prepared branch, oldest first. Guarded by the session. */
    private final Map<BranchXid, Long> missingSince = new LinkedHashMap<>();
    /**
     * The answers to Commit, oldest first. A sweep and the transaction may both send it, and the second one finds
     * nothing. It also has the rollbacks that the resource has reported to a branch's owner.
     */
    private final Map<BranchXid, SettleResponse> answered = Collections.synchronizedMap(new LinkedHashMap<>());
    /** The same for Rollback. */
    private final Map<BranchXid, SettleResponse> rolledBack = Collections.synchronizedMap(new LinkedHashMap<>());
    /**
     * The branches that may have ended against the decision after an error, oldest first. True until a scan has
     * listed the branch after its last such error.
     */
    private final Map<BranchXid, Boolean> doubted = new LinkedHashMap<>();

    XaRecovery(String name, String identity, RecoveryConnection.Factory factory, Cluster cluster,
            MissingBranch policy) {
        this.name = name;
        this.cluster = cluster;
        this.policy = policy;
        configuredIdentity = identity;
        session = new RecoverySession(name, factory);
    }

    String name() {
        return name;
    }

    /** The server behind a connection: Artemis's node id, or what is configured. */
    String identity(XAResource resource) {
        if (!resource.getClass().getName().equals(ARTEMIS_SESSION)) {
            return configuredIdentity;
        }
        try {
            Object node = resource.getClass().getMethod("getNodeId").invoke(resource);
            return Objects.requireNonNull(node, "Artemis has not sent its node id").toString();
        } catch (ReflectiveOperationException error) {
            throw new IllegalStateException("could not read the node id of Artemis", error);
        }
    }

    /** The client library checks the order of stamps. */
    private BranchXid nameOf(Stamp stamp, BranchId branch) throws NotAnswered {
        if (!HexFormat.of().formatHex(stamp.getCluster().toByteArray()).equals(cluster.id)) {
            throw new NotAnswered("this application belongs to the cluster " + cluster.id);
        }
        return new BranchXid(cluster.id, Xids.fromBytes(branch.getXid()), branch.getNumber(), name);
    }

    private void checkServer(XAResource resource, ByteString payload) throws NotAnswered {
        String identity = identity(resource);
        if (!payload.isEmpty() && !payload.toStringUtf8().equals(identity)) {
            throw new NotAnswered("the branch was prepared at the server \"" + payload.toStringUtf8() + "\", but "
                    + name + " is \"" + identity + "\" here: one name must mean one server");
        }
    }

    private Set<BranchXid> scan(XAResource resource) throws XAException {
        Set<BranchXid> listed = session.scan(resource, cluster.id);
        listed.forEach(missingSince::remove);
        listed.forEach(answered::remove);
        listed.forEach(rolledBack::remove);
        synchronized (doubted) {
            listed.forEach(xid -> doubted.replace(xid, false));
        }
        return listed;
    }

    /** Only a new connection proves that a branch is missing. */
    boolean isListed(BranchXid xid) throws Exception {
        return session.call(resource -> scan(resource).contains(xid) || scan(session.reconnect()).contains(xid));
    }

    /** A sweep sends no stamp. Another cluster refuses the stream, which has the id of this one in a header. */
    @Override
    public RecoverResponse recover(RecoverRequest request) throws Exception {
        RecoverResponse.Builder reply = RecoverResponse.newBuilder();
        for (BranchXid each : session.call(this::scan)) {
            reply.addPrepared(BranchId.newBuilder().setXid(Xids.toBytes(each.xid())).setNumber(each.number()));
        }
        return reply.build();
    }

    /** The leader sweeps the resource. */
    @Override
    public List<BranchId> listInDoubt(String resource) {
        return List.of();
    }

    @Override
    public PrepareResponse prepare(PrepareRequest request) throws Exception {
        BranchXid xid = nameOf(request.getStamp(), request.getBranch());
        if (isListed(xid)) {
            return PrepareResponse.newBuilder().setVote(Vote.PREPARED).build();
        }
        return PrepareResponse.newBuilder().setVote(Vote.REFUSED)
                .setReason(reason("REFUSED", "the application has not prepared the branch")).build();
    }

    @Override
    public SettleResponse commit(SettleRequest request) throws Exception {
        return settle(nameOf(request.getStamp(), request.getBranch()), request.getPayload(), true);
    }

    @Override
    public SettleResponse rollback(SettleRequest request) throws Exception {
        return settle(nameOf(request.getStamp(), request.getBranch()), request.getPayload(), false);
    }

    @Override
    public OnePhaseResponse commitOnePhase(OnePhaseRequest request) throws Exception {
        SettleResponse answer = settle(nameOf(request.getStamp(), request.getBranch()), ByteString.EMPTY, false);
        if (answer.getSettlement() != Settlement.DONE) {
            throw new NotAnswered("could not roll the branch back: " + answer.getSettlement());
        }
        return OnePhaseResponse.newBuilder().setConclusion(OnePhaseResponse.Conclusion.FENCED)
                .setReason(reason("REFUSED", "a branch of an xa resource cannot decide")).build();
    }

    private SettleResponse settle(BranchXid xid, ByteString payload, boolean commit) throws Exception {
        try {
            return settleOnce(xid, payload, commit);
        } catch (XAException | RuntimeException error) {
            // If the report of the error is lost, only this reply can carry the hazard.
            long by = System.nanoTime() + LOOK_LIMIT.toNanos();
            while (mayHaveEnded(xid) && System.nanoTime() - by < 0) {
                try {
                    SettleResponse answer = session.call(resource -> {
                        checkServer(resource, payload);
                        return scan(resource).contains(xid) ? null : judgeMissing(xid, payload, commit);
                    });
                    if (answer != null) {
                        return answer;
                    }
                } catch (Exception failure) {
                    LOG.log(Level.DEBUG, () -> "could not look for " + xid, failure);
                    LockSupport.parkNanos(LOOK_PAUSE.toNanos());
                }
            }
            if (mayHaveEnded(xid)) {
                // If the branch is still prepared, the leader's sweep settles it all the same.
                String text = "the branches cannot be listed after an error that may contradict the decision";
                LOG.log(Level.ERROR, "could not settle " + xid + ": " + text, error);
                return response(Settlement.HEURISTIC_HAZARD, reason("HEURISTIC", text));
            }
            throw error;
        }
    }

    private SettleResponse settleOnce(BranchXid xid, ByteString payload, boolean commit) throws Exception {
        return session.call(resource -> {
            checkServer(resource, payload);
            SettleResponse answer;
            try {
                if (commit) {
                    resource.commit(xid, false);
                } else {
                    resource.rollback(xid);
                }
                LOG.log(Level.INFO, (commit ? "committed " : "rolled back ") + xid + " for the cluster");
                answer = response(Settlement.DONE, null);
            } catch (XAException | RuntimeException error) {
                if (XaErrors.isUnknownBranch(error)) {
                    return judgeMissing(xid, payload, commit);
                }
                // A branch that has to roll back may never have been prepared, and drivers differ in how they say so.
                if (commit) {
                    recordFailure(xid, error, true);
                }
                Settlement settlement = XaErrors.settlement(error, commit).orElse(null);
                if (settlement == null) {
                    if (XaErrors.mayContradict(error, commit) && !scan(resource).contains(xid)) {
                        return judgeMissing(xid, payload, commit);
                    }
                    throw error;
                }
                if (XaErrors.isHeuristic(error)) {
                    forgetOnceRecorded(xid, settlement);
                }
                Reason why = reason("HEURISTIC", XaErrors.describe(error));
                answer = response(settlement, settlement == Settlement.DONE ? null : why);
            }
            remember(commit ? answered : rolledBack, xid, answer);
            return answer;
        });
    }

    /**
     * If the error may contradict the decision, the branch is a hazard once it is missing. Call it before anything
     * else: the cluster has to know that even if this instance dies. Returns whether it may still be presumed done.
     */
    boolean recordFailure(BranchXid xid, Exception error, boolean commit) {
        if (!XaErrors.mayContradict(error, commit)) {
            return true;
        }
        if (!commit && rolledBack.containsKey(xid)) {
            return false;
        }
        if (XaErrors.isRolledBack(error)) {
            Reason why = reason("HEURISTIC", XaErrors.describe(error));
            remember(answered, xid, response(Settlement.HEURISTIC_ROLLBACK, why));
        }
        synchronized (doubted) {
            remember(doubted, xid, true);
            doubted.replace(xid, true);
        }
        return !cluster.reportDoubt(xid, XaErrors.shorten(XaErrors.describe(error)));
    }

    boolean presumesDone() {
        return policy == MissingBranch.PRESUME_DONE;
    }

    /** Whether no scan has listed the branch since its last error that may contradict the decision. */
    boolean mayHaveEnded(BranchXid xid) {
        synchronized (doubted) {
            return doubted.getOrDefault(xid, false);
        }
    }

    private boolean isDoubted(BranchXid xid) {
        synchronized (doubted) {
            return doubted.containsKey(xid);
        }
    }

    /** Unspecified if the call fails again, and the branch is still listed. */
    Settlement retry(BranchXid xid, ByteString payload, boolean commit) throws Exception {
        try {
            return settle(xid, payload, commit).getSettlement();
        } catch (XAException | NotAnswered | RuntimeException error) {
            if (isListed(xid)) {
                return Settlement.SETTLEMENT_UNSPECIFIED;
            }
            throw error;
        }
    }

    /** Keeps the first value for a branch, and returns it. */
    private static <T> T remember(Map<BranchXid, T> memory, BranchXid xid, T value) {
        synchronized (memory) {
            T first = memory.computeIfAbsent(xid, absent -> value);
            if (memory.size() > MAX_REMEMBERED) {
                memory.remove(memory.keySet().iterator().next());
            }
            return first;
        }
    }

    /** XAER_NOTA proves nothing: the branch may have been settled, or ended by hand. */
    private SettleResponse judgeMissing(BranchXid xid, ByteString payload, boolean commit) throws Exception {
        XAResource resource = session.reconnect();
        checkServer(resource, payload);
        long scanStarted = System.nanoTime();
        if (scan(resource).contains(xid)) {
            throw new NotAnswered("the branch is prepared, but another connection holds it");
        }
        SettleResponse known = (commit ? answered : rolledBack).get(xid);
        if (known != null) {
            return known;
        }
        if (!commit && !isDoubted(xid) && !cluster.hasVotedPrepared(xid)) {
            return response(Settlement.DONE, null);
        }
        boolean hasIdentity = !identity(resource).isEmpty();
        if (commit && hasIdentity && payload.isEmpty()) {
            throw new NotAnswered("the branch is not listed, and it is not known at which server it was prepared");
        }
        if (isDoubted(xid)) {
            String text = "the branch is missing after an error that may contradict the decision";
            LOG.log(Level.ERROR, "could not settle " + xid + ": " + text);
            return response(Settlement.HEURISTIC_HAZARD, reason("HEURISTIC", text));
        }
        long firstScanEnded = remember(missingSince, xid, System.nanoTime());
        if (scanStarted - firstScanEnded < BETWEEN_SCANS.toNanos()) {
            throw new NotAnswered("the branch is not listed. A second scan, ten seconds after the first, decides");
        }
        // A branch at another server is rolled back whenever a sweep finds it there.
        boolean lacksIdentity = commit && !hasIdentity;
        if (policy == MissingBranch.HAZARD || lacksIdentity) {
            String advice = lacksIdentity ? ". Configure the identity of the resource to presume it committed" : "";
            LOG.log(Level.ERROR, "could not settle " + xid + ", which is missing" + advice);
            return response(Settlement.HEURISTIC_HAZARD, reason("HEURISTIC", "the branch is missing" + advice));
        }
        LOG.log(Level.WARNING, "presumed that " + xid + " has ended as decided: two scans lacked it");
        return response(Settlement.DONE, reason("PRESUMED", "two scans, ten seconds apart, lacked the branch"));
    }

    /** Until the cluster has the settlement, the resource's own record of it is the only one. */
    void forgetOnceRecorded(BranchXid xid, Settlement settlement) {
        cluster.retries.add("forget " + xid, () -> {
            TransactionStatus status = cluster.get(xid.xid());
            Settlement recorded = Cluster.settlementOf(status, xid.number());
            if (recorded == settlement || settlement == Settlement.DONE && status.getState() == State.ENDED) {
                return callIfKnown(resource -> resource.forget(xid));
            }
            if (recorded == Settlement.SETTLEMENT_UNSPECIFIED && status.getState() == State.DECIDED) {
                return false;
            }
            LOG.log(Level.ERROR, "kept " + xid + ": the cluster has not recorded that it ended as " + settlement
                    + ". Correct the data, then forget the branch with the tools of the resource");
            return true;
        });
    }

    /** For a branch that its own connection has not rolled back. Some resources keep it, with its locks. */
    void rollBackUnprepared(BranchXid xid) {
        long by = System.nanoTime() + ROLLBACK_LIMIT.toNanos();
        BooleanSupplier attempt = () -> {
            try {
                return callIfKnown(resource -> resource.rollback(xid));
            } catch (Exception error) {
                boolean isLast = System.nanoTime() - by > 0;
                if (isLast && !XaErrors.isRolledBack(error)) {
                    LOG.log(Level.WARNING, "could not roll back " + xid
                            + ", which is left to the timeout of the resource: " + XaErrors.describe(error));
                }
                return isLast || XaErrors.isRolledBack(error);
            }
        };
        if (!attempt.getAsBoolean()) {
            cluster.retries.add("roll back " + xid, attempt::getAsBoolean);
        }
    }

    @FunctionalInterface
    private interface XaCall {
        void run(XAResource resource) throws XAException;
    }

    private boolean callIfKnown(XaCall call) throws Exception {
        return session.call(resource -> {
            try {
                call.run(resource);
            } catch (XAException error) {
                if (!XaErrors.isUnknownBranch(error)) {
                    throw error;
                }
            }
            return true;
        });
    }

    private Reason reason(String code, String text) {
        return Reason.newBuilder().setCode(code).setText(XaErrors.shorten(name + ": " + text)).build();
    }

    private static SettleResponse response(Settlement settlement, Reason reason) {
        SettleResponse.Builder response = SettleResponse.newBuilder().setSettlement(settlement);
        return (reason == null ? response : response.setReason(reason)).build();
    }

    @Override
    public void close() {
        session.close();
    }
}
