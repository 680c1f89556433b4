package dev.verdict.servers;

import dev.verdict.testing.TestCluster;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.stream.Stream;

/** A server with its own folder and a port on loopback. It ends with this JVM, even if that is killed. */
public abstract class ServerProcess implements AutoCloseable {
    /** Stops the server when the pipe from the JVM is closed. The first argument is the signal for that. */
    private static final String WATCHDOG = """
            signal=$1; shift; exec 3<&0
            "$@" </dev/null & server=$!
            { read -r line <&3; kill -s "$signal" $server; } & watcher=$!
            wait $server; kill $watcher 2>/dev/null""";

    protected final Path folder = Files.createTempDirectory("verdict-java-");
    private final int port = TestCluster.freePort();
    private Process process;

    protected ServerProcess() throws IOException {
    }

    public final int port() {
        return port;
    }

    protected abstract List<String> command();

    /** Throws if the server does not answer yet. */
    protected abstract void probe() throws Exception;

    /** The signal that ends all processes of the server at once. */
    protected String killSignal() {
        return "KILL";
    }

    /** Starts the server, also after {@link #kill}, with the same port and data. */
    public final void start() throws IOException, InterruptedException {
        List<String> command = new ArrayList<>(List.of("sh", "-c", WATCHDOG, "sh", killSignal()));
        command.addAll(command());
        process = spawn(command);
        Await.until(getClass().getSimpleName() + " is up", () -> {
            if (!process.isAlive()) {
                throw new AssertionError(command() + " has exited:\n" + log());
            }
            probe();
            return true;
        });
    }

    /** Ends the server as a crash would. */
    public final void kill() throws IOException {
        if (process != null) {
            process.getOutputStream().close();
            process.onExit().join();
        }
    }

    protected final void run(List<String> command) throws IOException, InterruptedException {
        if (spawn(command).waitFor() != 0) {
            throw new IOException(command + " failed:\n" + log());
        }
    }

    private Process spawn(List<String> command) throws IOException {
        return new ProcessBuilder(command).directory(folder.toFile()).redirectErrorStream(true)
                .redirectOutput(ProcessBuilder.Redirect.appendTo(folder.resolve("log").toFile())).start();
    }

    public final String log() throws IOException {
        return Files.readString(folder.resolve("log"));
    }

    /** Looks in PATH, and then in the other folders. */
    protected static String findProgram(String name, List<Path> folders) throws IOException {
        return Stream.concat(Stream.of(System.getenv("PATH").split(":")).map(Path::of), folders.stream())
                .map(each -> each.resolve(name)).filter(Files::isExecutable).findFirst()
                .orElseThrow(() -> new IOException(name + " is neither in PATH nor in " + folders)).toString();
    }

    @Override
    public final void close() throws IOException {
        kill();
        try (Stream<Path> files = Files.walk(folder)) {
            for (Path file : files.sorted(Comparator.reverseOrder()).toList()) {
                Files.delete(file);
            }
        }
    }
}
