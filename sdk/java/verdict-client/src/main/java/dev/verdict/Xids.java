package dev.verdict;

import com.google.protobuf.ByteString;
import java.nio.ByteBuffer;
import java.security.SecureRandom;
import java.util.UUID;

/** Transaction ids: UUIDv7, with the time at which they were made. */
public final class Xids {
    private static final SecureRandom RANDOM = new SecureRandom();

    private Xids() {
    }

    /** Makes a new id. */
    public static UUID next() {
        // The 12 bits after the version are the number of the group: 0.
        return new UUID(System.currentTimeMillis() << 16 | 0x7000, RANDOM.nextLong() >>> 2 | Long.MIN_VALUE);
    }

    /** The 16 bytes of an id, as messages contain them. */
    public static ByteString toBytes(UUID xid) {
        ByteBuffer bytes = ByteBuffer.allocate(16);
        bytes.putLong(xid.getMostSignificantBits()).putLong(xid.getLeastSignificantBits());
        return ByteString.copyFrom(bytes.array());
    }

    /** Reads an id from a message. */
    public static UUID fromBytes(ByteString xid) {
        if (xid.size() != 16) {
            throw new IllegalArgumentException("an xid has 16 bytes, not " + xid.size());
        }
        ByteBuffer bytes = xid.asReadOnlyByteBuffer();
        return new UUID(bytes.getLong(), bytes.getLong());
    }

    /** When an id was made, in milliseconds since 1970. */
    public static long timeMillis(UUID xid) {
        return xid.getMostSignificantBits() >>> 16;
    }
}
