package dev.verdict.clinic;

import java.io.File;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.List;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/** Runs a class in another process. */
public final class Jvm {
    private Jvm() {
    }

    /** The entries of this process's class path. */
    public static Stream<String> classPath() {
        return Arrays.stream(System.getProperty("java.class.path").split(File.pathSeparator));
    }

    public static ProcessBuilder command(Stream<String> classPath, String... arguments) {
        ProcessBuilder command = new ProcessBuilder(Path.of(System.getProperty("java.home"), "bin", "java").toString(),
                "-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1",
                "-cp", classPath.collect(Collectors.joining(File.pathSeparator)));
        command.command().addAll(List.of(arguments));
        return command.redirectErrorStream(true);
    }
}
