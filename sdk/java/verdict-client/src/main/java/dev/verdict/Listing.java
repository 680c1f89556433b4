package dev.verdict;

import com.google.protobuf.ByteString;
import dev.verdict.v1.OnePhaseRequest;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.sql.SQLException;
import java.util.List;
import java.util.UUID;

/** The call with which a restored cluster lists the records of a branch table: a fence of a reserved xid. */
record Listing(Key after, int limit) {
    static final int MAX_LIMIT = 2000;
    private static final ByteString XID = Xids.toBytes(UUID.fromString("00000000-0000-7000-8000-000000000000"));
    private static final int REQUEST_BYTES = 22;
    private static final int RECORD_BYTES = 21;

    record Key(ByteString xid, long number) implements Comparable<Key> {
        @Override
        public int compareTo(Key other) {
            int order = ByteString.unsignedLexicographicalComparator().compare(xid, other.xid);
            return order != 0 ? order : Long.compare(number, other.number);
        }
    }

    record Listed(Key key, int state) {
    }

    @FunctionalInterface
    interface Reader {
        List<Listed> read(Store store, Listing page) throws SQLException;
    }

    static boolean isAskedBy(OnePhaseRequest request) {
        return request.getFence() && request.getBranch().getXid().equals(XID);
    }

    static Listing parse(ByteString payload) {
        if (payload.size() != REQUEST_BYTES) {
            throw new IllegalArgumentException(
                    "a request for records has " + REQUEST_BYTES + " bytes, not " + payload.size());
        }
        ByteBuffer numbers = payload.substring(16).asReadOnlyByteBuffer();
        Key after = new Key(payload.substring(0, 16), Integer.toUnsignedLong(numbers.getInt()));
        int limit = Short.toUnsignedInt(numbers.getShort());
        if (limit > MAX_LIMIT) {
            throw new IllegalArgumentException(
                    "a request for records asks for at most " + MAX_LIMIT + ", not " + limit);
        }
        return new Listing(after, limit);
    }

    static ByteString writePage(long horizonMs, List<Listed> records) {
        ByteBuffer page = ByteBuffer.allocate(16 + RECORD_BYTES * records.size());
        page.put("records\n".getBytes(StandardCharsets.US_ASCII)).putLong(horizonMs);
        for (Listed each : records) {
            page.put(each.key().xid().toByteArray()).putInt((int) each.key().number()).put((byte) each.state());
        }
        return ByteString.copyFrom(page.array());
    }
}
