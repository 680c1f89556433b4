package dev.verdict;

import dev.verdict.internal.events.EventDatabase;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;
import java.util.UUID;

/** An event for {@link Outbox#add}. One thread uses this object at a time. */
public final class NewEvent {
    final String topic;
    final String key;
    final Payload payload;
    final Map<String, String> headers = new TreeMap<>();
    Long version;
    UUID xid;

    private NewEvent(String topic, String key, Payload payload) {
        this.topic = topic;
        this.key = key;
        this.payload = Objects.requireNonNull(payload, "the payload");
    }

    /** {@code key} is what the event is about, such as "trip 7". The events of a key stay in order. */
    public static NewEvent of(String topic, String key, Payload payload) {
        return new NewEvent(topic, key, payload);
    }

    /** An event with a text, such as JSON. */
    public static NewEvent of(String topic, String key, String payload) {
        return of(topic, key, Payload.of(payload));
    }

    /** The version of the object that the event is about. */
    public NewEvent version(long number) {
        version = number;
        return this;
    }

    /** Sets a header. The relay parks the event if the name begins with {@code verdict-}. */
    public NewEvent header(String name, String value) {
        headers.put(EventDatabase.checkUnicode("a header's name", name), EventDatabase.checkUnicode("a header", value));
        return this;
    }

    /** Lets the relay wait until all branches of this transaction are settled. */
    public NewEvent xid(UUID id) {
        if (id.version() != 7 || id.variant() != 2) {
            throw new IllegalArgumentException(id + " is not the id of a transaction");
        }
        xid = id;
        return this;
    }
}
