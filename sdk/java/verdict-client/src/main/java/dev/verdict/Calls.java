package dev.verdict;

import com.google.protobuf.ByteString;
import com.google.protobuf.MessageLite;
import dev.verdict.Probes.Health;
import dev.verdict.internal.Texts;
import dev.verdict.v1.Branch;
import dev.verdict.v1.ClusterStatusRequest;
import dev.verdict.v1.ClusterStatusResponse;
import dev.verdict.v1.CommitRequest;
import dev.verdict.v1.ErrorDetail;
import dev.verdict.v1.MultiplexedCall;
import dev.verdict.v1.ReportSettledRequest;
import dev.verdict.v1.RollbackRequest;
import dev.verdict.v1.State;
import dev.verdict.v1.TransactionStatus;
import dev.verdict.v1.TransactionsGrpc;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.io.IOException;
import java.time.Duration;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.LongSupplier;
import java.util.function.Predicate;

/** Sends a request to one node after the other until one answers. All calls can be repeated. */
final class Calls {
    static final System.Logger LOG = System.getLogger("dev.verdict");
    private static final long FIRST_ATTEMPT_MS = 500;
    /** About ten years. Sums of such times do not overflow, not even in nanoseconds. */
    private static final Duration LONGEST = Duration.ofDays(3650);

    /** A client opens a stream for its commits when this many are under way. */
    private static final int BUSY = 4;
    /** It also opens one after this many calls without a pause between them. */
    private static final int STEADY = 32;
    private static final long PAUSE_MS = 200;
    /** OpenTelemetry's agent adds a header to each call, for which a frame has no place. */
    private static final boolean IS_TRACED =
            ClassLoader.getSystemResource("io/opentelemetry/javaagent/OpenTelemetryAgent.class") != null;
    private static final int MAX_MULTIPLEXED_BYTES = 8 << 10;
    private static final long REOPEN_AFTER_MS = 1000;

    /** The calls that can be the first for an xid. Each replies with a {@link TransactionStatus}. */
    private static final Set<String> OPENING = Set.of("Begin", "Commit", "Rollback", "RunSaga", "Run");

    final OwnXids ownXids = new OwnXids();
    final Channels channels;
    final Router router;
    final Duration deadline;
    final boolean isInTestMode;
    private final Probes probes;
    private final AtomicInteger waiting = new AtomicInteger();
    private Multiplexer multiplexer;
    private long openedAt;
    private int singleCalls;
    private long lastSingleAt;

    Calls(Channels channels, Router router, Duration deadline, boolean isInTestMode) {
        this.isInTestMode = isInTestMode;
        this.channels = channels;
        this.router = router;
        this.deadline = deadline;
        probes = new Probes(channels, router);
    }

    /** The node for the next attempt. Suspected nodes are probed meanwhile, so that no call has to try them. */
    String pick() {
        if (isInTestMode) {
            throw new RefusedException(ErrorDetail.Code.INVALID, "this call needs a cluster, and the client is in test "
                    + "mode: turn verdict.test-mode off for this test, and start a TestCluster", null);
        }
        probes.probeSuspects();
        return router.preferred();
    }

    /** Rounds up, because 0 means the server's default. */
    static long millis(Duration time) {
        if (time.isNegative()) {
            throw new IllegalArgumentException("the time " + time + " is negative");
        }
        return (time.compareTo(LONGEST) > 0 ? LONGEST : time).plusNanos(999_999).toMillis();
    }

    static long nowMillis() {
        return Math.floorDiv(System.nanoTime(), 1_000_000);
    }

    /** {@code xid} is for the error, and may be null. */
    <Q, R> R call(MethodDescriptor<Q, R> method, Q request, UUID xid) {
        return call(method, request, xid, deadline, Duration.ZERO, reply -> true);
    }

    /**
     * Repeats a call for the time {@code limit}.
     *
     * @param work how long the node itself may need for the call
     */
    <Q, R> R call(
            MethodDescriptor<Q, R> method, Q request, UUID xid, Duration limit, Duration work, Predicate<R> isAnswer) {
        long beganAt = nowMillis();
        // Until a node is reached, none is working on the answer.
        LongSupplier limitMs = () -> !work.isZero() && nothingHasBegun(method, request, xid)
                ? Math.min(millis(limit), Math.max(millis(deadline), millis(limit) - millis(work))) : millis(limit);
        long attemptMs = FIRST_ATTEMPT_MS + millis(work);
        long pauseMs = 10;
        String last = "no attempt was made";
        String lastReply = null;
        int silences = 0;
        Throwable cause = null;
        boolean onlyOverloaded = !limit.isZero();
        boolean wasRedirected = false;
        UUID opened = OPENING.contains(method.getBareMethodName()) ? xid : null;
        Health health = Health.UNKNOWN;
        try {
            for (long left = millis(limit); left > 0; left = beganAt + limitMs.getAsLong() - nowMillis()) {
                if (!ownXids.beginAttempt(opened)) {
                    return abortOf(method, xid);
                }
                String node = pick();
                long sentAt = nowMillis();
                long allowedMs = Math.max(left, beganAt + millis(limit) - sentAt);
                long probeAfterMs = Probes.firstAfterMs(silences);
                attemptMs = silences > 1 ? Math.max(attemptMs, 2 * probeAfterMs) : attemptMs;
                // A less patient call would cancel the shared stream.
                Attempt<R> attempt = send(node, method, request, Math.min(attemptMs, allowedMs), silences == 0);
                // Not twice in a row: some calls are answered without a majority.
                attempt = attempt.await(node, health != Health.NOT_SERVING, probeAfterMs);
                health = attempt.health;
                if (health != Health.UNKNOWN) {
                    router.suspect(node);
                    silences = health == Health.SILENT ? silences + 1 : 0;
                    last = node + ": " + attempt.failure.text();
                    cause = attempt.failure.status().asException();
                    onlyOverloaded = false;
                    pauseMs = 10;
                    continue;
                }
                Failure.Retry retry = Failure.Retry.ANYWHERE;
                long atLeastMs = 0;
                if (attempt.failure == null) {
                    router.recordSuccess(node, attempt.headers);
                    if (isAnswer.test(attempt.reply)) {
                        return attempt.reply;
                    }
                    last = node + ": there is no outcome yet";
                    if (attempt.reply instanceof ClusterStatusResponse status && !status.getNotServing().isEmpty()) {
                        last = node + ": " + status.getNotServing();
                        router.suspect(node);
                    }
                    cause = null;
                } else if (attempt.failure.isMissingService() && ownXids.wasSentBefore(opened)) {
                    // A proxy may have passed an earlier attempt. A refusal would then hide work that runs.
                    throw new UnknownOutcomeException(xid, attempt.failure.text(), null);
                } else {
                    retry = router.recordFailure(node, attempt.failure);
                    ownXids.recordFailure(opened, attempt.failure, attempt.offer);
                    if (ownXids.isAborted(opened)) {
                        return abortOf(method, xid);
                    }
                    if (retry == Failure.Retry.NEVER) {
                        throw attempt.failure.refusal();
                    }
                    boolean timedOut = attempt.failure.status().getCode() == Status.Code.DEADLINE_EXCEEDED;
                    // An attempt that the limit has cut short tells less than the error before it.
                    if (!timedOut || cause == null || attemptMs <= allowedMs) {
                        last = node + ": " + attempt.failure.text();
                        cause = attempt.failure.status().asException();
                    }
                    attemptMs *= timedOut ? 2 : 1;
                    atLeastMs = attempt.failure.detail().getRetryAfterMs();
                }
                if (attempt.failure == null || !attempt.failure.isUnanswered()) {
                    silences = 0;
                    lastReply = last;
                }
                onlyOverloaded &= retry == Failure.Retry.LATER;
                // Not twice in a row: two nodes may name each other.
                wasRedirected = retry == Failure.Retry.AT_LEADER && !wasRedirected;
                if (!wasRedirected) {
                    long restMs = beganAt + limitMs.getAsLong() - nowMillis();
                    // The time of the attempt counts towards the pause.
                    long waitMs = jitter(pauseMs - (nowMillis() - sentAt), atLeastMs);
                    // An attempt that the deadline cuts short would turn the refusals into an unknown outcome.
                    if (onlyOverloaded && waitMs + millis(limit) / 20 >= restMs) {
                        break;
                    }
                    Thread.sleep(Math.max(0, Math.min(waitMs, restMs)));
                    pauseMs = Math.min(pauseMs * 2, 1000);
                }
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            throw new UnknownOutcomeException(xid, "the thread was interrupted before a node answered", e);
        }
        if (onlyOverloaded) {
            throw new RefusedException(ErrorDetail.Code.OVERLOADED, last, cause);
        }
        if (lastReply != null && !lastReply.equals(last)) {
            last += "; before that: " + lastReply;
        }
        String text = "no answer within " + limitMs.getAsLong() + " ms; last error: " + last;
        if (cause != null && !channels.hasConnected()) {
            text = "cannot reach the cluster at " + String.join(", ", router.known())
                    + (nothingHasBegun(method, request, xid) ? ", so nothing has begun" : "")
                    + " (" + text + "). Start one with `verdict dev`, or set VERDICT_NODES";
        }
        throw new UnknownOutcomeException(xid, text, cause);
    }

    /** False if a node may have the request, another client may have begun the work, or a branch may be prepared. */
    private boolean nothingHasBegun(MethodDescriptor<?, ?> method, Object request, UUID xid) {
        if (channels.hasConnected() || request instanceof RollbackRequest || request instanceof CommitRequest commit
                && commit.getBranchesList().stream().anyMatch(branch -> branch.getVoteValue() != 0)) {
            return false;
        }
        return request instanceof ClusterStatusRequest
                || OPENING.contains(method.getBareMethodName()) && ownXids.contains(xid);
    }

    TransactionStatus rollback(UUID xid, String reason) {
        RollbackRequest request =
                RollbackRequest.newBuilder().setXid(Xids.toBytes(xid)).setReason(Texts.shorten(reason)).build();
        return call(TransactionsGrpc.getRollbackMethod(), request, xid, deadline, Duration.ZERO, Calls::hasOutcome);
    }

    private static <R> R abortOf(MethodDescriptor<?, R> method, UUID xid) {
        return method.parseResponse(OwnXids.abortOf(xid).toByteString().newInput());
    }

    static long jitter(long pauseMs, long atLeastMs) {
        ThreadLocalRandom random = ThreadLocalRandom.current();
        return (long) Math.max(pauseMs * random.nextDouble(0.5, 1), atLeastMs * random.nextDouble(1, 1.5));
    }

    /** Refuses a transaction that will never show an outcome. */
    static boolean hasOutcome(TransactionStatus status) {
        if (status.getOutcomeValue() == 0 && status.getState() == State.EXPIRED) {
            String text = "the transaction is too old to commit, and whether it committed is no longer known";
            throw new RefusedException(ErrorDetail.Code.EXPIRED, text, null);
        }
        return status.getOutcomeValue() != 0;
    }

    /** Sends a request that may get lost, and does not wait. */
    <Q, R> void sendOnce(MethodDescriptor<Q, R> method, Q request) {
        send(pick(), method, request, 1000, true);
    }

    private <Q, R> Attempt<R> send(
            String node, MethodDescriptor<Q, R> method, Q request, long timeoutMs, boolean mayMultiplex) {
        Attempt<R> attempt = new Attempt<>(method.getBareMethodName());
        try {
            if (mayMultiplex && multiplex(node, method, request, attempt)) {
                attempt.timeoutMs = timeoutMs;
                return attempt;
            }
            attempt.call = channels.send(node, method, request, timeoutMs, attempt);
        } catch (IOException e) {
            // Such as a certificate that is being replaced.
            attempt.onClose(Status.UNAVAILABLE.withDescription("could not connect").withCause(e), new Metadata());
        }
        return attempt;
    }

    /** Only calls that wait for no participant use the stream, so a late reply means that the node is in trouble. */
    private <Q, R> boolean multiplex(String node, MethodDescriptor<Q, R> method, Q request, Attempt<R> attempt)
            throws IOException {
        boolean isCommit = request instanceof CommitRequest commit && commit.getBranchesCount() > 0
                && commit.getBranchesList().stream().mapToInt(Branch::getVoteValue).allMatch(vote -> vote != 0);
        if (!isCommit && !(request instanceof ReportSettledRequest)) {
            return false;
        }
        Multiplexer stream = findStream(node);
        ByteString bytes = ((MessageLite) request).toByteString();
        if (stream == null || bytes.size() > MAX_MULTIPLEXED_BYTES) {
            return false;
        }
        if (!isCommit) {
            return stream.start(MultiplexedCall.Method.REPORT_SETTLED, bytes, null);
        }
        boolean isStarted = stream.start(MultiplexedCall.Method.COMMIT, bytes, (body, status, metadata) -> {
            if (body != null) {
                attempt.onHeaders(metadata);
                attempt.onMessage(method.parseResponse(body.newInput()));
            }
            attempt.onClose(status, metadata);
        });
        attempt.stream = isStarted ? stream : null;
        return isStarted;
    }

    private synchronized Multiplexer findStream(String node) throws IOException {
        if (multiplexer != null && !multiplexer.hasEnded() && multiplexer.node.equals(node)) {
            return multiplexer;
        }
        long now = nowMillis();
        singleCalls = now - lastSingleAt < PAUSE_MS ? singleCalls + 1 : 1;
        lastSingleAt = now;
        boolean isBusy = waiting.get() >= BUSY || singleCalls >= STEADY && !IS_TRACED;
        if (isBusy && (multiplexer == null || now - openedAt >= REOPEN_AFTER_MS)) {
            finishStream();
            openedAt = now;
            singleCalls = 0;
            multiplexer = Multiplexer.open(channels, node);
        }
        return null;
    }

    synchronized boolean hasStream() {
        return multiplexer != null && !multiplexer.hasEnded();
    }

    synchronized void finishStream() {
        if (multiplexer != null) {
            multiplexer.finish();
        }
    }

    private final class Attempt<R> extends ClientCall.Listener<R> {
        private final String name;
        private final long sentAtMs = nowMillis();
        /** Released by the end of the call, and of each probe. */
        private final Semaphore news = new Semaphore(0);
        private volatile boolean hasEnded;
        /** Known if a probe has ended the attempt. */
        private Health health = Health.UNKNOWN;
        private ClientCall<?, R> call;
        /** Set in the place of {@code call}. The caller then watches the time. */
        private Multiplexer stream;
        private long timeoutMs;
        private Metadata headers = new Metadata();
        private R reply;
        private Failure failure;
        private XidClock.Offer offer;

        Attempt(String name) {
            this.name = name;
        }

        @Override
        public void onHeaders(Metadata received) {
            headers = received;
            router.learn(received);
        }

        @Override
        public void onMessage(R message) {
            reply = message;
        }

        @Override
        public void onClose(Status status, Metadata trailers) {
            router.learn(trailers);
            if (!status.isOk() || reply == null) {
                failure = Failure.of(status.isOk() ? Status.INTERNAL.withDescription("no reply") : status, trailers);
                XidClock.Offer last = XidClock.Offer.read(trailers);
                offer = last != null ? last : XidClock.Offer.read(headers);
                LOG.log(System.Logger.Level.DEBUG, () -> "an attempt of " + name + " failed: " + failure.text());
            }
            hasEnded = true;
            news.release();
        }

        /** Returns another attempt, which a late reply cannot change. */
        private Attempt<R> giveUp(Status status, String why, Health found) {
            if (stream != null) {
                stream.cancel();
            } else {
                call.cancel(why, null);
            }
            Attempt<R> failed = new Attempt<>(name);
            failed.health = found;
            failed.onClose(status.withDescription(why), new Metadata());
            return failed;
        }

        /** Gives up if the node is silent, or with {@code needsService} if it says that it does not serve. */
        Attempt<R> await(String node, boolean needsService, long probeAfterMs) throws InterruptedException {
            long by = nowMillis() + (stream == null ? LONGEST.toMillis() : timeoutMs);
            long probeAt = nowMillis() + probeAfterMs;
            CompletableFuture<Health> probe = null;
            waiting.incrementAndGet();
            try {
                while (true) {
                    long wakeAt = probe == null ? Math.min(probeAt, by) : by;
                    news.tryAcquire(wakeAt - nowMillis(), TimeUnit.MILLISECONDS);
                    if (hasEnded) {
                        return this;
                    } else if (nowMillis() >= by) {
                        return giveUp(Status.DEADLINE_EXCEEDED, "no reply in time", Health.UNKNOWN);
                    } else if (probe == null && nowMillis() >= probeAt) {
                        probe = probes.probeFor(node, sentAtMs);
                        probe.thenRun(news::release);
                        probeAt = nowMillis() + Probes.EVERY_MS;
                    } else if (probe != null && probe.isDone()) {
                        Health found = probe.join();
                        if (found == Health.SILENT || found == Health.NOT_SERVING && needsService) {
                            String why = found == Health.SILENT ? "the node is silent" : "the node does not serve";
                            return giveUp(Status.UNAVAILABLE, why, found);
                        }
                        probe = null;
                    }
                }
            } catch (InterruptedException e) {
                if (call != null) {
                    call.cancel("the thread was interrupted", e);
                }
                throw e;
            } finally {
                waiting.decrementAndGet();
            }
        }
    }
}
