package dev.verdict.testing;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.BindException;
import java.net.DatagramSocket;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ThreadLocalRandom;

/**
 * Free ports on loopback. A port is unbound while its server restarts, and a test in another process could take it.
 * So a process reserves a block of TCP ports: it binds the UDP port with the block's first number until it exits.
 */
final class Ports {
    private static final int FIRST = 10_096;
    private static final int END = 32_000;
    private static final int BLOCK = 16;
    private static final int ATTEMPTS = 100;
    private static final List<DatagramSocket> RESERVATIONS = new ArrayList<>();
    private static int next;
    private static int endOfBlock;

    private Ports() {
    }

    static synchronized int take() {
        for (int attempt = 1; ; attempt++) {
            try {
                if (next == endOfBlock) {
                    reserveBlock();
                }
                try (ServerSocket probe = new ServerSocket(next++, 1, InetAddress.getLoopbackAddress())) {
                    return probe.getLocalPort();
                }
            } catch (IOException e) {
                if (!(e instanceof BindException) || attempt == ATTEMPTS) {
                    throw new UncheckedIOException("found no free port", e);
                }
            }
        }
    }

    private static void reserveBlock() throws IOException {
        int first = FIRST + BLOCK * ThreadLocalRandom.current().nextInt((END - FIRST) / BLOCK);
        RESERVATIONS.add(new DatagramSocket(first, InetAddress.getLoopbackAddress()));
        next = first;
        endOfBlock = first + BLOCK;
    }
}
