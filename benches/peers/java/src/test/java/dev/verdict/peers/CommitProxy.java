package dev.verdict.peers;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.regex.Pattern;

/**
 * A TCP proxy in front of the databases of one application. It reads the SQL, and stops commits.
 *
 * <p>Transfers start one after the other, and wait at their first prepare. Then {@link #release} lets each run to its
 * stop, so one kill hits all of them before a timer of any manager fires.
 */
final class CommitProxy implements AutoCloseable {
    private static final InetAddress LOOPBACK = InetAddress.getLoopbackAddress();
    private static final Pattern CALL = Pattern.compile("PREPARE TRANSACTION|XA PREPARE|COMMIT PREPARED|XA COMMIT");

    /** The commit of one transfer. */
    static final class Watched {
        final CompletableFuture<Void> waiting = new CompletableFuture<>();
        final CompletableFuture<Void> stopped = new CompletableFuture<>();
        private final AtomicInteger calls = new AtomicInteger();
        private final Stop stop;

        private Watched(Stop stop) {
            this.stop = stop;
        }
    }

    private interface Task {
        void run() throws IOException;
    }

    private final List<ServerSocket> listeners = new CopyOnWriteArrayList<>();
    private final CompletableFuture<Void> released = new CompletableFuture<>();
    private volatile Watched starting;

    /** Returns the port that leads to the target. */
    int forward(int target) throws IOException {
        ServerSocket listener = new ServerSocket(0, 50, LOOPBACK);
        listeners.add(listener);
        spawn(() -> {
            while (true) {
                Link link = new Link(listener.accept(), new Socket(LOOPBACK, target));
                spawn(link::copyRequests);
                spawn(link::copyReplies);
            }
        });
        return listener.getLocalPort();
    }

    /** The connections that use the table {@code account} next belong to the result. */
    Watched watchNext(Stop stop) {
        starting = new Watched(stop);
        return starting;
    }

    void release() {
        starting = null;
        released.complete(null);
    }

    private final class Link {
        private final Socket application;
        private final Socket database;
        private volatile Watched owner;
        private volatile boolean isStopped;

        Link(Socket application, Socket database) throws IOException {
            this.application = application;
            this.database = database;
            application.setTcpNoDelay(true);
            database.setTcpNoDelay(true);
        }

        void copyRequests() throws IOException {
            try (application; database) {
                byte[] bytes = new byte[65536];
                for (int size; (size = application.getInputStream().read(bytes)) > 0;) {
                    if (!isStopped && admit(new String(bytes, 0, size, StandardCharsets.ISO_8859_1))) {
                        database.getOutputStream().write(bytes, 0, size);
                    }
                }
            }
        }

        private boolean admit(String request) {
            if (owner == null && request.contains(" account ")) {
                owner = starting;
            }
            if (owner == null || !CALL.matcher(request).find()) {
                return true;
            }
            owner.waiting.complete(null);
            released.join();
            isStopped = owner.calls.incrementAndGet() == owner.stop.call;
            if (isStopped && !owner.stop.isDelivered) {
                owner.stopped.complete(null);
                return false;
            }
            return true;
        }

        void copyReplies() throws IOException {
            try (application; database) {
                byte[] bytes = new byte[65536];
                for (int size; (size = database.getInputStream().read(bytes)) > 0;) {
                    if (isStopped) {
                        owner.stopped.complete(null);
                    } else {
                        application.getOutputStream().write(bytes, 0, size);
                    }
                }
            }
        }
    }

    private static void spawn(Task task) {
        Thread thread = new Thread(() -> {
            try {
                task.run();
            } catch (IOException closed) {
                System.getLogger("proxy").log(System.Logger.Level.DEBUG, "a socket was closed", closed);
            }
        }, "proxy");
        thread.setDaemon(true);
        thread.start();
    }

    @Override
    public void close() throws IOException {
        release();
        for (ServerSocket listener : listeners) {
            listener.close();
        }
    }
}
