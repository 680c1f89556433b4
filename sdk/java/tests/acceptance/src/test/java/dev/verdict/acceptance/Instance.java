package dev.verdict.acceptance;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.io.IOException;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

/** A JVM that runs {@link Main}. */
final class Instance implements AutoCloseable {
    /** The namespaces are the process's own. "bind" changes only its view of a file system. */
    private static final String CONTAINER = """
            set -e; hostname "$0"
            findmnt --noheadings --list --options rw --output TARGET | while read -r folder; do
                case $folder in /proc/* | /sys/*) ;; *) mount -o remount,bind,ro "$folder" ;; esac
            done
            exec "$@\"""";

    final Application.Settings settings;
    private final Process process;
    private final PrintStream input;
    /** By their first word. */
    private final Map<String, BlockingQueue<String>> replies = new ConcurrentHashMap<>();
    private final StringBuffer output = new StringBuffer();
    private final Thread reader = new Thread(this::read);

    private Instance(Application.Settings settings, String... launcher) throws IOException {
        this.settings = settings;
        List<String> command = new ArrayList<>(List.of(launcher));
        // With the hosts file, no library asks a name server for the host's own name.
        command.addAll(List.of(Path.of(System.getProperty("java.home"), "bin", "java").toString(), "-Xmx96m",
                "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-XX:-UsePerfData", "-Djdk.net.hosts.file=/etc/hosts",
                "-cp", System.getProperty("java.class.path"), Main.class.getName()));
        command.addAll(settings.toArguments());
        process = new ProcessBuilder(command).redirectErrorStream(true).start();
        input = new PrintStream(process.getOutputStream(), true, StandardCharsets.UTF_8);
        reader.setDaemon(true);
        reader.start();
    }

    static Instance start(Application.Settings settings) throws IOException {
        return new Instance(settings);
    }

    /** Under OpenTelemetry's agent, which prints its spans. */
    static Instance startTraced(Application.Settings settings) throws IOException {
        return new Instance(settings, "env", "OTEL_TRACES_EXPORTER=console", "OTEL_METRICS_EXPORTER=none",
                "OTEL_LOGS_EXPORTER=none",
                "JAVA_TOOL_OPTIONS=-javaagent:target/dependency/opentelemetry-javaagent.jar");
    }

    /** With this host name, and with all file systems read-only. */
    static Instance startInContainer(Application.Settings settings, String host) throws IOException {
        return new Instance(settings, "unshare", "--map-root-user", "--mount", "--propagation=private", "--uts",
                "sh", "-c", CONTAINER, host);
    }

    private void read() {
        process.inputReader().lines().forEach(line -> {
            output.append(line).append('\n');
            String[] parts = line.split(" ", 2);
            queue(parts[0]).add(parts[parts.length - 1]);
        });
    }

    private BlockingQueue<String> queue(Object subject) {
        return replies.computeIfAbsent(subject.toString(), absent -> new LinkedBlockingQueue<>());
    }

    void send(int account, Object command) {
        input.println(account + " " + command);
    }

    /** The rest of the next line that starts with this word. */
    String receive(Object subject) throws InterruptedException {
        for (int second = 0; second < 180 && reader.isAlive(); second++) {
            String reply = queue(subject).poll(1, TimeUnit.SECONDS);
            if (reply != null) {
                return reply;
            }
        }
        throw new AssertionError("the application did not reply about " + subject + ":\n" + output);
    }

    void expect(int account, String reply) throws InterruptedException {
        assertEquals(reply, receive(account), () -> "account " + account + ":\n" + output);
    }

    String output() {
        return output.toString();
    }

    void signal(String name) throws IOException, InterruptedException {
        assertEquals(0, new ProcessBuilder("kill", "-s", name, Long.toString(process.pid())).start().waitFor());
    }

    void kill() throws IOException, InterruptedException {
        signal("KILL");
        assertEquals(128 + 9, process.waitFor());
    }

    @Override
    public void close() {
        process.toHandle().destroyForcibly();
        process.onExit().join();
    }
}
