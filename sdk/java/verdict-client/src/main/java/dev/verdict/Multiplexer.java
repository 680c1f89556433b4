package dev.verdict;

import com.google.protobuf.ByteString;
import dev.verdict.v1.CallFrame;
import dev.verdict.v1.MultiplexedCall;
import dev.verdict.v1.MultiplexedReply;
import dev.verdict.v1.MultiplexerGrpc;
import dev.verdict.v1.ReplyFrame;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import java.io.IOException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;

/**
 * One stream to a node, for the commits of a busy client. A call in a frame costs both sides much less than a gRPC call
 * of its own, and reports of settled branches travel with the next commit.
 */
final class Multiplexer extends ClientCall.Listener<ReplyFrame> {
    /** How long a report waits for a commit. */
    private static final Executor SOON = CompletableFuture.delayedExecutor(10, TimeUnit.MILLISECONDS, Runnable::run);
    /** Half of what a node accepts. */
    private static final int MAX_OPEN = 2048;
    private static final int MAX_FRAME_CALLS = 256;

    /** Learns the end of a call, once, in a thread that must not block. {@code body} is null after an error. */
    @FunctionalInterface
    interface Receiver {
        void receive(ByteString body, Status status, Metadata metadata);
    }

    final String node;
    private final Map<Long, Receiver> open = new HashMap<>();
    private final CallFrame.Builder unsent = CallFrame.newBuilder();
    private ClientCall<CallFrame, ReplyFrame> stream;
    private long lastId;
    private boolean isWelcomed;
    private boolean isFlushScheduled;
    private volatile boolean hasEnded;

    private Multiplexer(String node) {
        this.node = node;
    }

    static Multiplexer open(Channels channels, String node) throws IOException {
        Multiplexer opened = new Multiplexer(node);
        synchronized (opened) {
            opened.stream = channels.start(node, MultiplexerGrpc.getExchangeMethod(), CallOptions.DEFAULT, opened);
            opened.stream.request(Integer.MAX_VALUE);
        }
        return opened;
    }

    boolean hasEnded() {
        return hasEnded;
    }

    /** Returns false if the stream cannot take the call. Without a receiver, the call may wait for another one. */
    synchronized boolean start(MultiplexedCall.Method method, ByteString request, Receiver receiver) {
        if (!isWelcomed || hasEnded || open.size() >= MAX_OPEN || !stream.isReady()) {
            return false;
        }
        unsent.addCalls(MultiplexedCall.newBuilder().setId(++lastId).setMethod(method).setRequest(request));
        if (receiver != null) {
            open.put(lastId, receiver);
        }
        if (receiver != null || unsent.getCallsCount() >= MAX_FRAME_CALLS) {
            flush();
        } else if (!isFlushScheduled) {
            isFlushScheduled = true;
            SOON.execute(this::flushScheduled);
        }
        return true;
    }

    private synchronized void flushScheduled() {
        isFlushScheduled = false;
        flush();
    }

    private void flush() {
        if (!hasEnded && unsent.getCallsCount() > 0) {
            stream.sendMessage(unsent.build());
            unsent.clear();
        }
    }

    /** Sends what waits. The node still answers the open calls. */
    synchronized void finish() {
        if (!hasEnded) {
            flush();
            hasEnded = true;
            stream.halfClose();
        }
    }

    /** After a call without a reply. The open calls fail, and are repeated by themselves. */
    void cancel() {
        synchronized (this) {
            hasEnded = true;
        }
        stream.cancel("a call of the stream got no reply in time", null);
    }

    @Override
    public void onMessage(ReplyFrame frame) {
        Metadata headers = Router.headers(frame.getLeaderAddress(), frame.getMembers());
        synchronized (this) {
            isWelcomed = true;
        }
        for (MultiplexedReply reply : frame.getRepliesList()) {
            Receiver receiver;
            synchronized (this) {
                receiver = open.remove(reply.getId());
            }
            Status status = Status.fromCodeValue(reply.getCode()).withDescription(reply.getMessage());
            if (status.getCode() == Status.Code.UNAUTHENTICATED) {
                // The stream has the token of its start, which may have been replaced since.
                finish();
                status = Status.UNAVAILABLE.withDescription(reply.getMessage());
            }
            if (receiver != null && status.isOk()) {
                receiver.receive(reply.getBody(), status, headers);
            } else if (receiver != null) {
                Metadata trailers = new Metadata();
                if (status.getCode().value() == reply.getCode() && !reply.getBody().isEmpty()) {
                    trailers.put(Failure.DETAILS, reply.getBody().toByteArray());
                }
                receiver.receive(null, status, trailers);
            }
        }
    }

    /** Whatever has ended the stream, it says nothing about the open calls. */
    @Override
    public void onClose(Status status, Metadata trailers) {
        List<Receiver> receivers;
        synchronized (this) {
            hasEnded = true;
            receivers = new ArrayList<>(open.values());
            open.clear();
        }
        Status lost = Status.UNAVAILABLE.withDescription("the stream ended: " + status.getCode());
        receivers.forEach(receiver -> receiver.receive(null, lost.withCause(status.getCause()), new Metadata()));
    }
}
