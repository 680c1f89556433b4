package dev.verdict;

import java.nio.charset.StandardCharsets;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.OptionalLong;
import java.util.TreeMap;
import java.util.UUID;

/** An immutable event, as the relay has published it. */
public final class Event {
    private static final String PREFIX = "verdict-";

    final Map<String, String> allHeaders;
    final long writtenAtMicros;
    private final UUID id;
    private final String topic;
    private final String key;
    private final Payload payload;
    private final String source;
    private final long position;
    private final Long version;
    private final UUID xid;

    private Event(Map<String, String> headers, Payload payload) {
        allHeaders = headers;
        this.payload = payload;
        id = UUID.fromString(require("id"));
        topic = require("topic");
        key = require("key");
        writtenAtMicros = Long.parseLong(require("time"));
        source = require("source");
        position = Long.parseLong(require("position"));
        version = find("version").map(Long::valueOf).orElse(null);
        xid = find("xid").map(UUID::fromString).orElse(null);
    }

    /**
     * Reads a message of a broker. A header's value is UTF-8 in a {@code byte[]}, or an object that prints as its text.
     *
     * @throws IllegalArgumentException if one of the relay's headers is missing or invalid
     */
    public static Event read(Map<String, ?> headers, byte[] payload) {
        Map<String, String> texts = new TreeMap<>();
        headers.forEach((name, value) -> texts.put(name, value instanceof byte[] bytes
                ? new String(bytes, StandardCharsets.UTF_8) : Objects.toString(value, "")));
        return new Event(texts, payload == null ? Payload.EMPTY : Payload.of(payload));
    }

    private Optional<String> find(String name) {
        return Optional.ofNullable(allHeaders.get(PREFIX + name)).filter(text -> !text.isEmpty());
    }

    private String require(String name) {
        return Optional.ofNullable(allHeaders.get(PREFIX + name)).orElseThrow(() -> new IllegalArgumentException(
                "the message has no header " + PREFIX + name + ": it was not published by `verdict relay`"));
    }

    /** The same in each delivery. */
    public UUID id() {
        return id;
    }

    /** The topic, without the relay's prefix. */
    public String topic() {
        return topic;
    }

    /** What the event is about. */
    public String key() {
        return key;
    }

    /** The body of the message. */
    public Payload payload() {
        return payload;
    }

    /** When it was written into the outbox. */
    public Instant writtenAt() {
        return Instant.EPOCH.plus(writtenAtMicros, ChronoUnit.MICROS);
    }

    /** Identifies the lane of the outbox. */
    public String source() {
        return source;
    }

    /** Grows with each event of the source. */
    public long position() {
        return position;
    }

    /** The version of the object that the event is about. */
    public OptionalLong version() {
        return version == null ? OptionalLong.empty() : OptionalLong.of(version);
    }

    /** The transaction that the writer has named. */
    public Optional<UUID> xid() {
        return Optional.ofNullable(xid);
    }

    /** A copy of the headers, without those of the relay. */
    public Map<String, String> headers() {
        Map<String, String> others = new TreeMap<>(allHeaders);
        others.keySet().removeIf(name -> name.startsWith(PREFIX));
        return others;
    }

    @Override
    public String toString() {
        return "event " + id + " of key \"" + key + "\"";
    }
}
