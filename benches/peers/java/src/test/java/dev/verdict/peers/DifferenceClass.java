package dev.verdict.peers;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.regex.Pattern;

/**
 * One pattern of a class of differences, from {@code differences.txt}.
 *
 * @param diverges whether the managers are in different states afterwards, so that later steps cannot be compared
 */
record DifferenceClass(String name, boolean diverges, Pattern pattern) {
    static List<DifferenceClass> readAll() throws IOException {
        List<DifferenceClass> all = new ArrayList<>();
        String name = null;
        for (String line : Files.readAllLines(Path.of("src/test/resources/differences.txt"))) {
            if (line.startsWith("  ")) {
                String pattern = line.strip().replaceFirst("^! ", "");
                all.add(new DifferenceClass(name, line.startsWith("  ! "), Pattern.compile(pattern)));
            } else if (!line.isBlank() && !line.startsWith("#")) {
                name = line;
            }
        }
        return all;
    }
}
