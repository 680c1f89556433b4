package dev.verdict;

import dev.verdict.internal.Texts;
import io.grpc.Attributes;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.ClientStreamTracer;
import io.grpc.ConnectivityState;
import io.grpc.Context;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import java.util.regex.Pattern;

/** The connections of a client, made when they are needed, and the headers of its calls. */
final class Channels {
    private static final Metadata.Key<String> AUTHORIZATION = header("authorization");
    private static final Metadata.Key<String> CLUSTER = header("verdict-cluster");
    private static final long RECONNECT_AFTER_NANOS = TimeUnit.MILLISECONDS.toNanos(250);
    /** The status of a saga contains the inputs and results of all steps. */
    private static final int MAX_REPLY_BYTES = 64 << 20;
    private static final Pattern LOOPBACK = Pattern.compile(
            "(?i)(localhost|127(\\.(25[0-5]|2[0-4]\\d|1?\\d?\\d)){3}|\\[(::|(0:){7})1]):\\d+");

    private record Connection(ManagedChannel channel, long madeAt) {
    }

    private final Tls tls;
    private final Path tokenFile;
    /** Whether calls carry a token that nothing protects. */
    private final boolean staysOnLoopback;
    private final Channels headerSource;
    private final Map<String, Connection> connections = new HashMap<>();
    private String token;
    private long tokenReadAt;
    private String cluster;
    private boolean closed;
    private volatile boolean hasConnected;

    Channels(Tls tls, String token, Path tokenFile, boolean isInsecure) {
        this.tls = tls;
        this.token = token == null ? null : checkToken(token);
        this.tokenFile = tokenFile;
        boolean hasToken = token != null || tokenFile != null;
        staysOnLoopback = hasToken && tls == null && !isInsecure;
        headerSource = this;
    }

    /** Further connections, whose calls have the same headers. */
    Channels(Channels first) {
        tls = first.tls;
        tokenFile = null;
        staysOnLoopback = first.staysOnLoopback;
        headerSource = first;
    }

    /** No name is resolved, because it could lead elsewhere the next time. */
    boolean mayCall(String node) {
        return !staysOnLoopback || LOOPBACK.matcher(node).matches();
    }

    static String describePlainToken(String node) {
        return "the token would go to " + node + " unencrypted: give the client TLS, or allow that with "
                + "insecure(true) in its builder, or verdict.insecure=true in Spring";
    }

    static Metadata.Key<String> header(String name) {
        return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
    }

    synchronized void expectCluster(byte[] id) {
        if (id.length != 16) {
            throw new IllegalArgumentException("the id of a cluster has 16 bytes, not " + id.length);
        }
        cluster = HexFormat.of().formatHex(id);
    }

    /** Starts a call. The listener runs in a thread of the transport, and must not block. */
    <Q, R> ClientCall<Q, R> start(
            String node, MethodDescriptor<Q, R> method, CallOptions options, ClientCall.Listener<R> listener)
            throws IOException {
        Metadata headers = headerSource.headers();
        // The caller may be serving a gRPC call of its own. The end of that call must not cancel a commit.
        Context detached = Context.current().fork();
        Context previous = detached.attach();
        try {
            ClientCall<Q, R> call = connect(node).newCall(method, hasConnected ? options : watch(options));
            call.start(listener, headers);
            return call;
        } finally {
            detached.detach(previous);
        }
    }

    /** Whether a call has had a connection, and so may have arrived. An error such as a timeout does not show that. */
    boolean hasConnected() {
        return hasConnected;
    }

    private CallOptions watch(CallOptions options) {
        return options.withStreamTracerFactory(new ClientStreamTracer.Factory() {
            @Override
            public ClientStreamTracer newClientStreamTracer(ClientStreamTracer.StreamInfo info, Metadata headers) {
                return new ClientStreamTracer() {
                    @Override
                    public void streamCreated(Attributes transport, Metadata sent) {
                        hasConnected = true;
                    }
                };
            }
        });
    }

    /** Starts a call with one request and one reply. */
    <Q, R> ClientCall<Q, R> send(
            String node, MethodDescriptor<Q, R> method, Q request, long timeoutMs, ClientCall.Listener<R> listener)
            throws IOException {
        CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(timeoutMs, TimeUnit.MILLISECONDS);
        ClientCall<Q, R> call = start(node, method, options, listener);
        call.request(1);
        call.sendMessage(request);
        call.halfClose();
        return call;
    }

    synchronized Metadata headers() throws IOException {
        if (tokenFile != null && (token == null || System.nanoTime() - tokenReadAt > TimeUnit.SECONDS.toNanos(1))) {
            try {
                token = checkToken(Files.readString(tokenFile));
            } catch (IllegalArgumentException e) {
                throw new IOException(tokenFile + ": " + e.getMessage(), e);
            }
            tokenReadAt = System.nanoTime();
        }
        Metadata headers = new Metadata();
        if (token != null) {
            headers.put(AUTHORIZATION, "Bearer " + token);
        }
        if (cluster != null) {
            headers.put(CLUSTER, cluster);
        }
        return headers;
    }

    /** gRPC would drop a header with other characters, and the call would go without the token. */
    private static String checkToken(String text) {
        String token = Texts.withoutMarks(text).strip();
        if (!token.matches("[!-~]+")) {
            throw new IllegalArgumentException("the token is empty, or has spaces or characters outside ASCII");
        }
        return token;
    }

    synchronized void requireOpen() {
        if (closed) {
            throw new IllegalStateException("the client is closed");
        }
    }

    synchronized ManagedChannel connect(String node) throws IOException {
        requireOpen();
        Connection old = connections.get(node);
        // gRPC would wait up to two minutes before it connects again, and keep the old certificate.
        if (old != null && (old.channel().getState(false) != ConnectivityState.TRANSIENT_FAILURE
                || System.nanoTime() - old.madeAt() < RECONNECT_AFTER_NANOS)) {
            return old.channel();
        }
        ManagedChannel channel = open(node);
        connections.put(node, new Connection(channel, System.nanoTime()));
        if (old != null) {
            old.channel().shutdown();
        }
        return channel;
    }

    private ManagedChannel open(String node) throws IOException {
        if (!mayCall(node)) {
            throw new IOException(describePlainToken(node));
        }
        try {
            NettyChannelBuilder builder = tls == null
                    ? NettyChannelBuilder.forTarget("dns:///" + node, InsecureChannelCredentials.create())
                    : NettyChannelBuilder.forTarget("dns:///" + node, tls.readCredentials())
                            .overrideAuthority(tls.serverName());
            return builder.directExecutor()
                    .proxyDetector(address -> null)
                    .disableServiceConfigLookUp()
                    .keepAliveTime(10, TimeUnit.SECONDS)
                    .maxInboundMessageSize(MAX_REPLY_BYTES)
                    .build();
        } catch (IllegalArgumentException e) {
            throw new IOException("invalid address " + node + (tls == null ? "" : " or " + tls) + ": " + e, e);
        }
    }

    /** Moves a connection here, from channels that only this thread uses. Calls on the old one can still end. */
    synchronized void takeOver(String node, Channels from) {
        requireOpen();
        Connection old = connections.put(node, from.connections.remove(node));
        if (old != null) {
            old.channel().shutdown();
        }
    }

    /** Closes the connections to all other nodes, and cancels their calls. */
    synchronized void keepOnly(Set<String> nodes) {
        for (String node : List.copyOf(connections.keySet())) {
            if (!nodes.contains(node)) {
                connections.remove(node).channel().shutdownNow();
            }
        }
    }

    /** Gives running calls, such as reports of settled branches, a second to end. */
    void close() {
        List<ManagedChannel> channels = new ArrayList<>();
        synchronized (this) {
            closed = true;
            connections.values().forEach(connection -> channels.add(connection.channel().shutdown()));
            connections.clear();
        }
        long by = System.nanoTime() + TimeUnit.SECONDS.toNanos(1);
        try {
            for (ManagedChannel channel : channels) {
                channel.awaitTermination(by - System.nanoTime(), TimeUnit.NANOSECONDS);
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
        channels.forEach(ManagedChannel::shutdownNow);
    }
}
