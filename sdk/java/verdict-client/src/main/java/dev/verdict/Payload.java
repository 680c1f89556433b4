package dev.verdict;

import com.google.protobuf.ByteString;
import dev.verdict.v1.StepResult;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;

/** The immutable input or result of a branch. The cluster passes it on unchanged, so any format will do. */
public final class Payload {
    /** No bytes. */
    public static final Payload EMPTY = new Payload(ByteString.EMPTY);

    final ByteString data;

    Payload(ByteString data) {
        this.data = data;
    }

    /** Copies bytes. */
    public static Payload of(byte[] bytes) {
        return new Payload(ByteString.copyFrom(bytes));
    }

    /** Encodes a text, such as JSON, in UTF-8. */
    public static Payload of(String text) {
        return new Payload(ByteString.copyFromUtf8(text));
    }

    static Map<Integer, Payload> byNumber(List<StepResult> results) {
        Map<Integer, Payload> found = new TreeMap<>();
        for (StepResult result : results) {
            if (!result.getValue().isEmpty()) {
                found.put(result.getNumber(), new Payload(result.getValue()));
            }
        }
        return Collections.unmodifiableMap(found);
    }

    /** A copy of the exact bytes. */
    public byte[] bytes() {
        return data.toByteArray();
    }

    /** The text. It throws {@link IllegalStateException} if the bytes are not UTF-8. */
    public String text() {
        if (!data.isValidUtf8()) {
            throw new IllegalStateException("the payload is not UTF-8: read it with bytes()");
        }
        return data.toStringUtf8();
    }

    /** Whether it has no bytes. */
    public boolean isEmpty() {
        return data.isEmpty();
    }

    @Override
    public boolean equals(Object other) {
        return other instanceof Payload payload && data.equals(payload.data);
    }

    @Override
    public int hashCode() {
        return data.hashCode();
    }

    /** Only the size, because the content may be confidential. */
    @Override
    public String toString() {
        return data.size() + " bytes";
    }
}
