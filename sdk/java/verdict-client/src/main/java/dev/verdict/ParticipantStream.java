package dev.verdict;

import dev.verdict.v1.Ask;
import dev.verdict.v1.BranchesGrpc;
import dev.verdict.v1.ClusterStatusRequest;
import dev.verdict.v1.Down;
import dev.verdict.v1.Hello;
import dev.verdict.v1.OperatorGrpc;
import dev.verdict.v1.Reply;
import dev.verdict.v1.Up;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import java.io.IOException;
import java.util.ArrayDeque;
import java.util.Collection;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;

/** One call of Branches.Attach, from hello to its end. Only the thread in {@link #serve} sends. */
final class ParticipantStream extends ClientCall.Listener<Down> {
    /** The most that a node accepts. */
    private static final int CREDIT = 4096;
    private static final int MISSED_HEARTBEATS = 4;
    private static final int FRAME_REPLIES = 256;
    private static final int FRAME_BYTES = 1 << 20;
    private static final long REFRESH_MEMBERS_MS = 5000;

    /** A repeat returns its credit when it arrives, so its reply has none. */
    private record Outgoing(Reply reply, int credit) {
    }

    private final Calls calls;
    private final RunningCalls running;
    private final Runnable onWelcome;
    private final Queue<Outgoing> replies = new ArrayDeque<>();
    private int unanswered;
    private long replyCredit;
    private int creditToReturn;
    private long heartbeatMs = 1000;
    private long receivedAtMs = Calls.nowMillis();
    private long checkedAtMs = receivedAtMs;
    private long maxSilenceMs;
    private boolean leaving;
    private boolean announced;
    private Failure end;

    ParticipantStream(Calls calls, RunningCalls running, long openMs, Runnable onWelcome) {
        this.calls = calls;
        this.running = running;
        this.onWelcome = onWelcome;
        maxSilenceMs = openMs;
    }

    /** Returns why the stream has ended. */
    Failure serve(Channels channels, String node, Collection<String> resources)
            throws IOException, InterruptedException {
        ClientCall<Up, Down> call = channels.start(node, BranchesGrpc.getAttachMethod(), CallOptions.DEFAULT, this);
        try {
            // Credit bounds what the node sends.
            call.request(Integer.MAX_VALUE);
            Hello hello = Hello.newBuilder().addAllResources(resources).build();
            call.sendMessage(Up.newBuilder().setHello(hello).setCredit(CREDIT).build());
            long refreshedAtMs = Calls.nowMillis();
            for (Up frame = awaitFrame(); frame != null; frame = awaitFrame()) {
                call.sendMessage(frame);
                // A stream lists the members only at its start.
                if (Calls.nowMillis() - refreshedAtMs > REFRESH_MEMBERS_MS) {
                    refreshedAtMs = Calls.nowMillis();
                    calls.sendOnce(OperatorGrpc.getClusterStatusMethod(), ClusterStatusRequest.getDefaultInstance());
                }
            }
            call.halfClose();
            return awaitEnd();
        } finally {
            call.cancel("the participant has ended the stream", null);
        }
    }

    /** Announces the end. The stream ends when all replies are sent. */
    synchronized void leave() {
        leaving = true;
        notifyAll();
    }

    /** Returns null if there is nothing more to send. */
    private synchronized Up awaitFrame() throws InterruptedException {
        long sentAtMs = Calls.nowMillis();
        while (!hasNews()) {
            long left = Math.min(sentAtMs + heartbeatMs, receivedAtMs + maxSilenceMs) - Calls.nowMillis();
            if (left <= 0) {
                break;
            }
            wait(left);
        }
        checkSilence();
        if (end != null || isDrained()) {
            return null;
        }
        Up.Builder frame = Up.newBuilder().setLeaving(leaving);
        int bytes = 0;
        while (!replies.isEmpty() && replyCredit > 0 && frame.getRepliesCount() < FRAME_REPLIES
                && (bytes == 0 || bytes + replies.element().reply().getSerializedSize() <= FRAME_BYTES)) {
            Outgoing next = replies.remove();
            frame.addReplies(next.reply());
            bytes += next.reply().getSerializedSize();
            creditToReturn += next.credit();
            replyCredit--;
        }
        frame.setCredit(leaving ? 0 : creditToReturn);
        creditToReturn = 0;
        announced = leaving;
        return frame.build();
    }

    private void checkSilence() {
        long now = Calls.nowMillis();
        if (now - checkedAtMs > heartbeatMs + Probes.OWN_PAUSE_MS) {
            // This process was paused. It gets one heartbeat's time to read what has come.
            receivedAtMs = Math.max(receivedAtMs, now + heartbeatMs - maxSilenceMs);
        }
        checkedAtMs = now;
        if (now - receivedAtMs >= maxSilenceMs) {
            onClose(Status.DEADLINE_EXCEEDED.withDescription("the node is silent"), new Metadata());
        }
    }

    private boolean hasNews() {
        boolean canReply = !replies.isEmpty() && replyCredit > 0;
        return end != null || isDrained() || leaving != announced || creditToReturn > 0 || canReply;
    }

    private boolean isDrained() {
        return announced && unanswered == 0 && replies.isEmpty();
    }

    /** Cancelling at once could drop the last replies. */
    private synchronized Failure awaitEnd() throws InterruptedException {
        long by = Calls.nowMillis() + heartbeatMs;
        for (long left = heartbeatMs; left > 0 && end == null; left = by - Calls.nowMillis()) {
            wait(left);
        }
        onClose(Status.OK, new Metadata());
        return end;
    }

    @Override
    public void onHeaders(Metadata headers) {
        calls.router.learn(headers);
    }

    @Override
    public void onMessage(Down frame) {
        synchronized (this) {
            if (end != null) {
                return;
            }
            receivedAtMs = Calls.nowMillis();
            replyCredit += frame.getCredit();
            unanswered += frame.getAsksCount();
            if (frame.hasWelcome()) {
                heartbeatMs = Math.max(frame.getWelcome().getHeartbeatMs(), 1);
                maxSilenceMs = MISSED_HEARTBEATS * heartbeatMs;
                onWelcome.run();
            }
            notifyAll();
        }
        frame.getAsksList().forEach(this::accept);
    }

    private void accept(Ask ask) {
        CompletableFuture<Reply> answer = new CompletableFuture<>();
        boolean joined = running.submit(ask, answer::complete);
        if (joined) {
            returnCredit();
        }
        answer.thenAccept(reply -> add(new Outgoing(reply.toBuilder().setId(ask.getId()).build(), joined ? 0 : 1)));
    }

    private synchronized void returnCredit() {
        creditToReturn++;
        notifyAll();
    }

    private synchronized void add(Outgoing reply) {
        unanswered--;
        replies.add(reply);
        notifyAll();
    }

    @Override
    public synchronized void onClose(Status status, Metadata trailers) {
        if (end == null) {
            calls.router.learn(trailers);
            end = Failure.of(status.isOk() ? Status.UNAVAILABLE.withDescription("the stream ended") : status, trailers);
            notifyAll();
        }
    }
}
