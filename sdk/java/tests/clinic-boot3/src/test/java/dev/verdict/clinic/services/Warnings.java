package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.logging.Level;
import java.util.logging.LogRecord;
import java.util.logging.Logger;
import java.util.logging.StreamHandler;

/** What the SDK logs until this is closed. Other tests raise the level of the root logger. */
final class Warnings extends StreamHandler implements AutoCloseable {
    private final Logger logger = Logger.getLogger("dev.verdict");
    private final List<String> lines = new CopyOnWriteArrayList<>();

    Warnings() {
        logger.setLevel(Level.WARNING);
        logger.addHandler(this);
    }

    void assertHas(String text) {
        assertTrue(lines.stream().anyMatch(each -> each.contains(text)), lines::toString);
    }

    @Override
    public void publish(LogRecord line) {
        lines.add(line.getMessage());
    }

    @Override
    public void close() {
        logger.removeHandler(this);
        logger.setLevel(null);
    }
}
