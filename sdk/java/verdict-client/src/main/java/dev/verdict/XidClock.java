package dev.verdict;

import dev.verdict.v1.ClusterStatusRequest;
import dev.verdict.v1.OperatorGrpc;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import java.io.IOException;
import java.util.Set;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;

/** The time for the new xids of one client. After a restore, earlier xids are frozen, and nodes offer a later time. */
final class XidClock {
    private static final Metadata.Key<String> XID_DATE = Channels.header("verdict-xid-date");
    private static final long ASK_TIMEOUT_MS = 3000;

    record Offer(long frozenBeforeMs, long dateMs, long receivedAtMs) {
        /** Null if there is none, or it is malformed. */
        static Offer read(Metadata metadata) {
            String text = metadata.get(XID_DATE);
            // 14 digits fit into the 48 bits of an xid, also if it is postdated.
            if (text == null || !text.matches("\\d{1,14},\\d{1,14}")) {
                return null;
            }
            String[] times = text.split(",");
            return new Offer(Long.parseLong(times[0]), Long.parseLong(times[1]), Calls.nowMillis());
        }
    }

    private volatile Offer latest;
    /** Until a node has replied, or was asked in vain. */
    private volatile boolean mustAsk = true;

    boolean mustAsk() {
        return mustAsk;
    }

    boolean hasOffer() {
        return latest != null;
    }

    void stopAsking() {
        mustAsk = false;
    }

    /** Asks all nodes before the first xid is made, and waits for one reply. Work can begin without it. */
    void askOnce(Calls calls) {
        if (!mustAsk || calls.isInTestMode) {
            return;
        }
        Set<String> nodes = calls.router.known();
        long timeoutMs = Math.min(Calls.millis(calls.deadline), ASK_TIMEOUT_MS);
        Semaphore ended = new Semaphore(0);
        try {
            for (String node : nodes) {
                // A JVM takes long for its first channel. That time must not count for the call.
                calls.channels.connect(node);
                calls.channels.send(node, OperatorGrpc.getClusterStatusMethod(),
                        ClusterStatusRequest.getDefaultInstance(), timeoutMs, new ClientCall.Listener<>() {
                            @Override
                            public void onHeaders(Metadata headers) {
                                learn(headers);
                            }

                            @Override
                            public void onClose(Status status, Metadata trailers) {
                                ended.release(status.isOk() ? nodes.size() : 1);
                            }
                        });
            }
            ended.tryAcquire(nodes.size(), timeoutMs, TimeUnit.MILLISECONDS);
        } catch (IOException | IllegalStateException e) {
            Calls.LOG.log(System.Logger.Level.DEBUG, "could not ask for the date of xids", e);
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
        stopAsking();
    }

    void learn(Metadata metadata) {
        Offer offer = Offer.read(metadata);
        if (offer != null) {
            latest = offer;
        }
    }

    long nowMs() {
        Offer offer = latest;
        long ownMs = System.currentTimeMillis();
        // At half speed, so that the own clock catches up.
        return offer == null ? ownMs : Math.max(ownMs, offer.dateMs() + (Calls.nowMillis() - offer.receivedAtMs()) / 2);
    }
}
