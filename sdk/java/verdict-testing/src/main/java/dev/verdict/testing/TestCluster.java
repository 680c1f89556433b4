package dev.verdict.testing;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/**
 * Real nodes for tests, on free ports of 127.0.0.1, with a temporary folder. They are numbered from 1, and end with
 * this JVM at the latest.
 *
 * <p>The program is the environment variable VERDICT_BINARY, or the system property verdict.binary, or {@code verdict}
 * on the PATH.
 */
public final class TestCluster implements AutoCloseable {
    /** The name in the certificates of the nodes. */
    public static final String SERVER_NAME = "nodes.test";

    private static final Duration START_LIMIT = Duration.ofSeconds(60);
    private static final Pattern LEADER = Pattern.compile("\"leader\":\\s*([1-9]\\d*)");

    private record Output(int exitCode, String text, String errors) {
    }

    private final Path folder;
    private final boolean tls;
    private final List<String> addresses = new ArrayList<>();
    private final Map<Integer, Process> processes = new TreeMap<>();

    private TestCluster(Path folder, boolean tls) {
        this.folder = folder;
        this.tls = tls;
    }

    /**
     * Starts nodes, and returns when they serve.
     *
     * @param config TOML that all nodes share, such as {@code resources.seats = "stream"}
     */
    public static TestCluster start(int size, String config) {
        return start(size, config, false);
    }

    /** Like {@link #start}, with TLS. {@link #folder} has ca.pem, admin.pem and admin.key. */
    public static TestCluster startWithTls(int size, String config) {
        return start(size, config, true);
    }

    private static TestCluster start(int size, String config, boolean tls) {
        if (size < 1) {
            throw new IllegalArgumentException("a cluster needs at least one node");
        }
        try {
            TestCluster cluster = new TestCluster(Files.createTempDirectory("verdict-").resolve("cluster"), tls);
            try {
                cluster.configure(size, config);
                for (int node = 1; node <= size; node++) {
                    cluster.restart(node);
                }
                cluster.leader();
                return cluster;
            } catch (IOException | RuntimeException e) {
                cluster.close();
                throw e;
            }
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    private void configure(int size, String config) throws IOException {
        while (addresses.size() < size) {
            String address = "127.0.0.1:" + freePort();
            if (!addresses.contains(address)) {
                addresses.add(address);
            }
        }
        if (tls) {
            run("init", "--cluster", "test", "--nodes", String.join(",", addresses), "--out", folder.toString());
        }
        StringBuilder shared = new StringBuilder("cluster = \"test\"\ndata = \"data\"\n");
        shared.append(tls ? "tls = { ca = \"ca.pem\", cert = \"node.pem\", key = \"node.key\" }\n" : "");
        for (int node = 1; node <= size; node++) {
            shared.append("nodes." + node + " = \"" + addresses.get(node - 1) + "\"\n");
        }
        for (int node = 1; node <= size; node++) {
            Files.createDirectories(file(node, "node.toml").getParent());
            Files.writeString(file(node, "node.toml"), "node = " + node + "\n" + shared + config + "\n");
        }
    }

    /** A free port below those that outgoing connections get, so that it is still free at a restart. */
    public static int freePort() {
        return Ports.take();
    }

    /** The addresses of all nodes, in the order of their numbers. */
    public List<String> nodes() {
        return List.copyOf(addresses);
    }

    /** The temporary folder. It has a folder node-N for each node. */
    public Path folder() {
        return folder;
    }

    /** Waits until a running node leads, and returns its number. */
    public synchronized int leader() {
        long by = System.nanoTime() + START_LIMIT.toNanos();
        while (true) {
            processes.forEach((node, process) -> {
                if (!process.isAlive()) {
                    throw new IllegalStateException("node " + node + " has ended:\n" + log(node));
                }
            });
            Output status = execute("cluster", "status", "--output", "json", "--timeout", "1s");
            Matcher leader = LEADER.matcher(status.text());
            if (leader.find() && processes.containsKey(Integer.valueOf(leader.group(1)))) {
                return Integer.parseInt(leader.group(1));
            }
            if (System.nanoTime() - by > 0) {
                throw new IllegalStateException("the cluster has no leader: " + status.text() + status.errors());
            }
            pause();
        }
    }

    /** Kills a node without warning. Its data stays. */
    public synchronized void kill(int node) {
        Process process = processes.remove(node);
        if (process == null) {
            throw new IllegalArgumentException("node " + node + " does not run");
        }
        process.destroyForcibly().onExit().join();
    }

    /** Starts a node with its data. If it runs, it is killed first. */
    public synchronized void restart(int node) {
        if (processes.containsKey(node)) {
            kill(node);
        }
        // The node ends when its standard input does.
        ProcessBuilder command = command("serve", "--exit-with-parent", "--config", file(node, "node.toml").toString());
        command.redirectErrorStream(true).redirectOutput(ProcessBuilder.Redirect.appendTo(file(node, "log").toFile()));
        processes.put(node, spawn(command));
    }

    /** What a node has logged. */
    public String log(int node) {
        try {
            return Files.readString(file(node, "log"));
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    /** Runs the command line as an admin of this cluster, and returns its output. It throws if the command fails. */
    public String run(String... arguments) {
        Output output = execute(arguments);
        if (output.exitCode() != 0) {
            throw new IllegalStateException(
                    "verdict " + String.join(" ", arguments) + " failed:\n" + output.text() + output.errors());
        }
        return output.text();
    }

    private synchronized Output execute(String... arguments) {
        ProcessBuilder command = command(arguments);
        Map<String, String> variables = command.environment();
        List<String> running = processes.keySet().stream().map(node -> addresses.get(node - 1)).toList();
        variables.put("VERDICT_NODES", String.join(",", running.isEmpty() ? addresses : running));
        if (tls) {
            variables.put("VERDICT_CA", folder.resolve("ca.pem").toString());
            variables.put("VERDICT_CERT", folder.resolve("admin.pem").toString());
            variables.put("VERDICT_KEY", folder.resolve("admin.key").toString());
        }
        Path text = folder.resolveSibling("output");
        Path errors = folder.resolveSibling("errors");
        Process process = spawn(command.redirectOutput(text.toFile()).redirectError(errors.toFile()));
        try {
            process.getOutputStream().close();
            return new Output(process.waitFor(), Files.readString(text), Files.readString(errors));
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        } catch (InterruptedException e) {
            throw interrupted(e);
        } finally {
            process.destroyForcibly();
        }
    }

    /** The program that the nodes run. */
    public static String binary() {
        String program = System.getenv().getOrDefault("VERDICT_BINARY", "");
        return program.isEmpty() ? System.getProperty("verdict.binary", "verdict") : program;
    }

    private static ProcessBuilder command(String... arguments) {
        ProcessBuilder command = new ProcessBuilder(binary());
        command.command().addAll(List.of(arguments));
        // Such variables would override the configuration.
        command.environment().keySet().removeIf(name -> name.startsWith("VERDICT_"));
        return command;
    }

    private static Process spawn(ProcessBuilder command) {
        try {
            return command.start();
        } catch (IOException e) {
            throw new UncheckedIOException(e.getMessage() + ": put `verdict` on the PATH, or set VERDICT_BINARY", e);
        }
    }

    private static void pause() {
        try {
            Thread.sleep(50);
        } catch (InterruptedException e) {
            throw interrupted(e);
        }
    }

    private static IllegalStateException interrupted(InterruptedException cause) {
        Thread.currentThread().interrupt();
        return new IllegalStateException("interrupted while waiting for the cluster", cause);
    }

    private Path file(int node, String name) {
        return folder.resolve("node-" + node).resolve(name);
    }

    /** Kills the nodes, and deletes their data. */
    @Override
    public synchronized void close() {
        List.copyOf(processes.keySet()).forEach(this::kill);
        if (Files.exists(folder.getParent())) {
            try (Stream<Path> files = Files.walk(folder.getParent())) {
                for (Path file : files.sorted(Comparator.reverseOrder()).toList()) {
                    Files.delete(file);
                }
            } catch (IOException e) {
                throw new UncheckedIOException(e);
            }
        }
    }
}
