package dev.verdict;

import com.google.protobuf.ByteString;
import dev.verdict.v1.BeginRequest;
import dev.verdict.v1.BranchInstruction;
import dev.verdict.v1.BranchesGrpc;
import dev.verdict.v1.ClusterStatusRequest;
import dev.verdict.v1.ClusterStatusResponse;
import dev.verdict.v1.CommitRequest;
import dev.verdict.v1.EnlistRequest;
import dev.verdict.v1.ErrorDetail;
import dev.verdict.v1.FindSagaRequest;
import dev.verdict.v1.GetRequest;
import dev.verdict.v1.InquireRequest;
import dev.verdict.v1.ListResourcesRequest;
import dev.verdict.v1.OperatorGrpc;
import dev.verdict.v1.ReportDoubtRequest;
import dev.verdict.v1.ReportDoubtResponse;
import dev.verdict.v1.ReportSettledRequest;
import dev.verdict.v1.ResourceStatus;
import dev.verdict.v1.SagasGrpc;
import dev.verdict.v1.TransactionStatus;
import dev.verdict.v1.TransactionsGrpc;
import dev.verdict.v1.XaBranchesGrpc;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Arrays;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicReference;

/**
 * A client of a cluster. It finds the leader, and repeats calls until its deadline. Threads can share it, so make one
 * for the whole program.
 *
 * <p>Each call can throw {@link RefusedException} and {@link UnknownOutcomeException}.
 */
public final class Verdict implements AutoCloseable {
    final Calls calls;
    final Holds holds;
    private final Set<Attachment> attachments = ConcurrentHashMap.newKeySet();
    private volatile ByteString clusterId;

    private Verdict(Calls calls) {
        this.calls = calls;
        holds = new Holds(new Channels(calls.channels), calls.router);
    }

    /** Starts to configure a client. */
    public static Builder builder() {
        return new Builder();
    }

    /**
     * Makes a client without a cluster, only for the tests of an application. It connects to nothing: its calls are
     * refused, and its participants are never called. A transaction manager on it decides in memory, without recovery.
     */
    public static Verdict inTestMode() {
        Verdict client = new Verdict(new Calls(
                new Channels(null, null, null, false), new Router(List.of("none:0"), node -> true),
                Duration.ofSeconds(1), true));
        client.holds.close();
        return client;
    }

    /** Whether it comes from {@link #inTestMode}. */
    public boolean isInTestMode() {
        return calls.isInTestMode;
    }

    /** Makes a transaction. Add a branch for each participant, then commit. */
    public Transaction transaction() {
        return new Transaction(calls, holds);
    }

    /** Like {@link #beginOnce(String, Duration)}, with the cluster's default timeout. */
    public Transaction beginOnce(String key) {
        return beginOnce(key, Duration.ZERO);
    }

    /**
     * Begins a transaction that is the only one under this key, such as an order number. After an abort the key is free
     * again, and so it is within three seconds after the death of this process.
     *
     * @param timeout the transaction is aborted if it is not asked to commit within this time
     * @throws KeyInUseException if another transaction works under the key, or has committed
     */
    public Transaction beginOnce(String key, Duration timeout) {
        Transaction transaction = transaction();
        if (!transaction.begin(requireKey(key), timeout)) {
            transaction = transaction();
            if (!transaction.begin(key, timeout)) {
                throw new AbortedException(transaction.rollback("its xid is frozen"));
            }
        }
        return transaction;
    }

    /** Makes a saga without a key. */
    public Saga saga() {
        return new Saga(calls, "");
    }

    /** Makes a saga that commits at most once for its key: a repeat from any process gets the first one's outcome. */
    public Saga saga(String key) {
        return new Saga(calls, requireKey(key));
    }

    /**
     * Makes a message that is sent, once for its key, if a local transaction commits. {@code sender} is the resource
     * of a branch table in that database.
     */
    public SagaMessage message(String key, String sender) {
        return new SagaMessage(saga(key).sentBy(sender));
    }

    private static String requireKey(String key) {
        if (key.isEmpty()) {
            String text = "the key is empty, so it would not prevent a second commit";
            throw new RefusedException(ErrorDetail.Code.INVALID, text, null);
        }
        return key;
    }

    /** Finds the saga that is open under this key, or has committed. */
    public Optional<SagaHandle> findSaga(String key) {
        FindSagaRequest request = FindSagaRequest.newBuilder().setKey(requireKey(key)).build();
        try {
            Result found = new Result(calls.call(SagasGrpc.getFindMethod(), request, null).getTransaction());
            return Optional.of(new SagaHandle(calls, found.xid(), found));
        } catch (RefusedException e) {
            if (e.code() != ErrorDetail.Code.UNKNOWN_TRANSACTION) {
                throw e;
            }
            return Optional.empty();
        }
    }

    /** Returns the handle of a saga that any process has started. This does not call the cluster. */
    public SagaHandle resumeSaga(UUID xid) {
        return new SagaHandle(calls, xid, null);
    }

    /** Looks a transaction or a saga up. */
    public Result status(UUID xid) {
        return new Result(get(xid));
    }

    /** The 16 bytes that identify the cluster. They are fetched once. */
    public byte[] clusterId() {
        return clusterId(calls.deadline);
    }

    /** Like {@link #clusterId()}, with {@code limit} in the place of the client's deadline. */
    public byte[] clusterId(Duration limit) {
        if (clusterId == null) {
            // A node that was just started does not know the id yet.
            clusterId = calls.call(OperatorGrpc.getClusterStatusMethod(), ClusterStatusRequest.getDefaultInstance(),
                    null, limit, Duration.ZERO, status -> !status.getCluster().isEmpty()).getCluster();
        }
        return clusterId.toByteArray();
    }

    /**
     * The cluster as a node that serves clients sees it. If only other nodes answer within {@code limit}, the last
     * reply is returned, and its {@code notServing} has the reason.
     */
    public ClusterStatusResponse clusterStatus(Duration limit) {
        AtomicReference<ClusterStatusResponse> last = new AtomicReference<>();
        try {
            return calls.call(OperatorGrpc.getClusterStatusMethod(), ClusterStatusRequest.getDefaultInstance(), null,
                    limit, Duration.ZERO, status -> {
                        last.set(status);
                        return status.getNotServing().isEmpty();
                    });
        } catch (UnknownOutcomeException error) {
            return Optional.ofNullable(last.get()).orElseThrow(() -> error);
        }
    }

    /** From now on, a node of any other cluster refuses the calls and new streams of this client with INVALID. */
    public void expectCluster(byte[] id) {
        calls.channels.expectCluster(id);
    }

    /**
     * Registers a transaction. If another one has the key, the reply is the status of that one. After a restore, that
     * of a {@link Hold} may be aborted with the code FROZEN: begin again with a new one.
     */
    public TransactionStatus begin(BeginRequest request) {
        return calls.call(TransactionsGrpc.getBeginMethod(), request, Xids.fromBytes(request.getXid()));
    }

    /** Registers branches, and returns their credentials. Once the list is closed, it accepts only listed ones. */
    public TransactionStatus enlist(EnlistRequest request) {
        return calls.call(TransactionsGrpc.getEnlistMethod(), request, Xids.fromBytes(request.getXid()));
    }

    /** Repeats Commit until the reply has an outcome, for at most {@code limit}. */
    public TransactionStatus commit(CommitRequest request, Duration limit) {
        UUID xid = Xids.fromBytes(request.getXid());
        TransactionStatus decided = calls.call(TransactionsGrpc.getCommitMethod(), request, xid, limit,
                Duration.ofMillis(request.getVoteTimeoutMs()), Calls::hasOutcome);
        holds.remove(xid);
        return decided;
    }

    /** Aborts a transaction, unless it is decided. The reply has the outcome, which may be COMMITTED. */
    public TransactionStatus rollback(UUID xid, String reason) {
        TransactionStatus decided = calls.rollback(xid, reason);
        holds.remove(xid);
        return decided;
    }

    /** Like {@link #status}, but returns the message. */
    public TransactionStatus get(UUID xid) {
        return calls.call(
                TransactionsGrpc.getGetMethod(), GetRequest.newBuilder().setXid(Xids.toBytes(xid)).build(), xid);
    }

    /** Asks what to do with a prepared branch. */
    public BranchInstruction inquire(InquireRequest request) {
        return calls.call(BranchesGrpc.getInquireMethod(), request, Xids.fromBytes(request.getBranch().getXid()));
    }

    /** Reports settled branches, and does not wait. If the report is lost, the cluster sends the outcome to them. */
    public void reportSettled(ReportSettledRequest request) {
        calls.sendOnce(BranchesGrpc.getReportSettledMethod(), request);
    }

    /**
     * Records that the commit or rollback of a branch at an xa resource has failed with an error that may mean the
     * opposite.
     */
    public ReportDoubtResponse reportDoubt(ReportDoubtRequest request, Duration limit) {
        return calls.call(XaBranchesGrpc.getReportDoubtMethod(), request, null, limit, Duration.ZERO, reply -> true);
    }

    /** Lists the resources as the leader sees them. */
    public List<ResourceStatus> listResources() {
        ListResourcesRequest request = ListResourcesRequest.getDefaultInstance();
        return calls.call(OperatorGrpc.getListResourcesMethod(), request, null).getResourcesList();
    }

    /** Serves resources with one participant. See {@link #attach(Map, int)}. */
    public Attachment attach(Collection<String> resources, Participant participant) {
        Map<String, Participant> participants = new HashMap<>();
        resources.forEach(resource -> participants.put(resource, participant));
        return attach(participants);
    }

    /** Serves participants with 16 threads. See {@link #attach(Map, int)}. */
    public Attachment attach(Map<String, ? extends Participant> participants) {
        return attach(participants, RunningCalls.DEFAULT_THREADS);
    }

    /**
     * Serves participants through a stream to the leader, and settles their branches in doubt. It returns at once:
     * {@link Attachment#awaitAttached} shows whether the cluster accepts them.
     *
     * @param participants by the names of their resources, which are "stream" in the cluster's configuration
     * @param threads how many requests for work run at the same time. As many outcomes can run beside them.
     */
    public Attachment attach(Map<String, ? extends Participant> participants, int threads) {
        if (participants.isEmpty() || threads < 1) {
            throw new IllegalArgumentException("attach needs at least one resource and one thread");
        }
        calls.channels.requireOpen();
        Attachment attachment = new Attachment(calls, Map.copyOf(participants), threads, attachments::remove);
        attachments.add(attachment);
        attachment.start();
        return attachment;
    }

    /** Closes the attachments, and then the connections. */
    @Override
    public void close() {
        attachments.forEach(Attachment::close);
        holds.close();
        calls.finishStream();
        calls.channels.close();
    }

    /**
     * The options of a client. What is not set comes from the environment: VERDICT_NODES, VERDICT_TOKEN, and for TLS
     * VERDICT_CA, VERDICT_CERT, VERDICT_KEY and VERDICT_SERVER_NAME.
     */
    public static final class Builder {
        private Map<String, String> environment = System.getenv();
        private List<String> nodes;
        private Tls tls;
        private String token;
        private Path tokenFile;
        private boolean isInsecure;
        private Duration deadline = Duration.ofSeconds(10);
        private byte[] expectedCluster;

        private Builder() {
        }

        /** Addresses such as 127.0.0.1:7401, which is the default. Name all nodes. */
        public Builder nodes(Collection<String> addresses) {
            nodes = List.copyOf(addresses);
            return this;
        }

        /** See {@link #nodes(Collection)}. */
        public Builder nodes(String... addresses) {
            return nodes(List.of(addresses));
        }

        /** Connects with TLS. */
        public Builder tls(Tls files) {
            tls = files;
            return this;
        }

        /** A token from {@code verdict token create}. */
        public Builder token(String text) {
            token = text;
            tokenFile = null;
            return this;
        }

        /** A file with the token. A change takes effect within a second. */
        public Builder tokenFile(Path file) {
            tokenFile = file;
            token = null;
            return this;
        }

        /** Allows a token to go to other machines without TLS, so that everybody on the network can read it. */
        public Builder insecure(boolean isAllowed) {
            isInsecure = isAllowed;
            return this;
        }

        /** How long a call is repeated. The default is 10 seconds. */
        public Builder deadline(Duration time) {
            if (Calls.millis(time) == 0) {
                throw new IllegalArgumentException("the deadline must be longer than 0");
            }
            deadline = time;
            return this;
        }

        /** See {@link Verdict#expectCluster}. */
        public Builder expectedCluster(byte[] id) {
            expectedCluster = id.clone();
            return this;
        }

        /** Takes nothing from the environment, as a test may need. */
        public Builder ignoreEnvironment() {
            environment = Map.of();
            return this;
        }

        /** Makes the client. It reads the files now, and connects with the first call. */
        public Verdict build() {
            List<String> lists =
                    nodes != null ? nodes : List.of(environment.getOrDefault("VERDICT_NODES", "127.0.0.1:7401"));
            List<String> addresses =
                    lists.stream().flatMap(list -> Arrays.stream(list.split(","))).map(String::strip).toList();
            if (addresses.isEmpty() || !addresses.stream().allMatch(address -> address.matches("[^/\\s]+:\\d{1,5}"))) {
                throw new IllegalArgumentException("nodes are addresses such as 127.0.0.1:7401, not " + addresses);
            }
            String inherited = environment.getOrDefault("VERDICT_TOKEN", "");
            boolean inherits = token == null && tokenFile == null && !inherited.isEmpty();
            Channels channels = new Channels(tls != null ? tls : Tls.fromEnvironment(environment),
                    inherits ? inherited : token, tokenFile, isInsecure);
            for (String address : addresses) {
                if (!channels.mayCall(address)) {
                    throw new IllegalArgumentException(Channels.describePlainToken(address));
                }
            }
            if (expectedCluster != null) {
                channels.expectCluster(expectedCluster);
            }
            Router router = new Router(addresses, channels::mayCall);
            try {
                channels.headers();
                channels.connect(router.preferred());
            } catch (IOException e) {
                throw new UncheckedIOException("could not make the client: " + e, e);
            }
            return new Verdict(new Calls(channels, router, deadline, false));
        }
    }
}
