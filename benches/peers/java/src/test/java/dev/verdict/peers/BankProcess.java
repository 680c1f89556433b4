package dev.verdict.peers;

import dev.verdict.servers.Await;
import dev.verdict.testing.TestCluster;
import java.io.IOException;
import java.net.InetAddress;
import java.net.Socket;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Comparator;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Stream;

/** An instance of examples/java-bank, with a working folder that ends with it. */
final class BankProcess implements AutoCloseable {
    private static final Path EXAMPLE = Path.of("../../../examples/java-bank");
    private static final List<String> SMALL_JVM = List.of("-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1");
    private static final HttpClient HTTP = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();

    private final int port = TestCluster.freePort();
    private final Path folder = Files.createTempDirectory("bank-");
    private final Path log;
    private final Process process;

    /** Builds a copy of the example in {@code copy}, and returns the jar. */
    static Path build(String manager, Path copy) throws IOException, InterruptedException {
        try (Stream<Path> files = Stream.concat(Stream.of(EXAMPLE.resolve("pom.xml")),
                Files.walk(EXAMPLE.resolve("src")))) {
            for (Path file : files.filter(Files::isRegularFile).toList()) {
                Path target = copy.resolve(EXAMPLE.relativize(file));
                Files.createDirectories(target.getParent());
                Files.copy(file, target);
            }
        }
        Path output = copy.resolve("build.log");
        ProcessBuilder maven = new ProcessBuilder(System.getProperty("maven.home") + "/bin/mvn", "-q", "-B", "package",
                "-Dmaven.repo.local=" + System.getProperty("peers.repository"));
        if (!manager.equals("verdict")) {
            maven.command().add("-P" + manager);
        }
        maven.environment().putIfAbsent("MAVEN_OPTS", String.join(" ", SMALL_JVM));
        maven.directory(copy.toFile()).redirectErrorStream(true).redirectOutput(output.toFile());
        if (maven.start().waitFor() != 0) {
            throw new IOException("could not build the bank with " + manager + ":\n" + Files.readString(output));
        }
        return copy.resolve("target/bank-" + manager + ".jar");
    }

    BankProcess(Path jar, Path log, List<String> arguments) throws IOException {
        this.log = log;
        ProcessBuilder java = new ProcessBuilder(System.getProperty("java.home") + "/bin/java");
        java.command().addAll(SMALL_JVM);
        Peers.NO_LISTENERS.forEach((key, value) -> java.command().add("-D" + key + "=" + value));
        java.command().addAll(List.of("-jar", jar.toString(), "--server.port=" + port));
        java.command().addAll(arguments);
        process = java.directory(folder.toFile()).redirectErrorStream(true).redirectOutput(log.toFile()).start();
    }

    void awaitStarted() throws InterruptedException {
        Await.until("the bank listens, see " + log, () -> {
            if (!process.isAlive()) {
                throw new AssertionError("the bank has exited:\n" + Files.readString(log));
            }
            new Socket(InetAddress.getLoopbackAddress(), port).close();
            return true;
        });
    }

    /** Completes with the HTTP status. */
    CompletableFuture<Integer> transfer(int account, long amount) {
        URI address = URI.create("http://127.0.0.1:" + port + "/transfers?account=" + account + "&amount=" + amount);
        return HTTP.sendAsync(HttpRequest.newBuilder(address).POST(HttpRequest.BodyPublishers.noBody()).build(),
                HttpResponse.BodyHandlers.discarding()).thenApply(HttpResponse::statusCode);
    }

    /** Sends SIGKILL, and deletes the working folder. */
    @Override
    public void close() throws IOException {
        process.destroyForcibly().onExit().join();
        if (Files.exists(folder)) {
            try (Stream<Path> files = Files.walk(folder)) {
                for (Path file : files.sorted(Comparator.reverseOrder()).toList()) {
                    Files.delete(file);
                }
            }
        }
    }
}
