package dev.verdict;

import com.google.protobuf.ByteString;
import java.nio.ByteBuffer;
import java.security.SecureRandom;
import java.util.Optional;
import java.util.UUID;

/** Transaction ids: UUIDv7, with the time at which they were made. */
public final class Xids {
    private static final SecureRandom RANDOM = new SecureRandom();
    private static final long HOUR_MS = 3_600_000;

    private Xids() {
    }

    /** Makes a new id. */
    public static UUID next() {
        return next(System.currentTimeMillis());
    }

    static UUID next(long nowMs) {
        // The 12 bits after the version are the number of the group: 0.
        return new UUID(nowMs << 16 | 0x7000, RANDOM.nextLong() >>> 2 | Long.MIN_VALUE);
    }

    /** Makes the id of a transaction whose client sends holds. */
    static UUID nextMarked(long nowMs) {
        return mark(nowMs, RANDOM.nextLong());
    }

    static UUID mark(long nowMs, long random) {
        return new UUID(nowMs << 16 | 0x7FD1, 0xB01CL << 48 | random & 0x3_FFFF_FFFF_FFFFL);
    }

    /** Makes the id of a saga. */
    static UUID nextForSaga(long nowMs, long timeLimitMs) {
        return postdate(nowMs, timeLimitMs, RANDOM.nextLong()).orElseGet(() -> next(nowMs));
    }

    /** Lets participants delete other records while a long saga waits: see verdict.proto. Empty up to an hour. */
    static Optional<UUID> postdate(long nowMs, long timeLimitMs, long random) {
        if (timeLimitMs <= HOUR_MS) {
            return Optional.empty();
        }
        int power = Math.min(Long.SIZE - Long.numberOfLeadingZeros((timeLimitMs - 1) / HOUR_MS), 15);
        return Optional.of(new UUID((nowMs + (HOUR_MS << power)) << 16 | 0x7FE0 | power,
                0xAD_A7_EDL << 40 | random & 0xFF_FFFF_FFFFL));
    }

    static boolean isPostdated(UUID xid) {
        return (xid.getMostSignificantBits() & 0xFFF0) == 0x7FE0 && xid.getLeastSignificantBits() >>> 40 == 0xAD_A7_ED;
    }

    /** The time of an id before it was postdated. */
    static long bornMillis(UUID xid) {
        return timeMillis(xid) - (isPostdated(xid) ? HOUR_MS << (xid.getMostSignificantBits() & 0xF) : 0);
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

    /** When an id was made, in milliseconds since 1970. That of a saga above an hour is postdated. */
    public static long timeMillis(UUID xid) {
        return xid.getMostSignificantBits() >>> 16;
    }
}
