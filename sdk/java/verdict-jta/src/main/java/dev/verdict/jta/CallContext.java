package dev.verdict.jta;

import com.google.protobuf.ByteString;
import dev.verdict.Xids;
import java.util.List;
import java.util.UUID;
import java.util.function.Function;
import java.util.regex.Pattern;

/**
 * The two headers that name a call in all SDKs.
 *
 * @param path unsigned, with one byte for each level of calls
 */
record CallContext(UUID xid, int path) {
    static final String XID = "verdict-xid";
    static final String BRANCH = "verdict-branch";
    /** "CLUSTER MILLISECONDS", with the rest of the timeout. Only a caller that reads votes sends it. */
    static final String CALLER = "verdict-caller";
    private static final Pattern XID_FORMS = Pattern.compile("(?i)ID|\\{ID}|urn:uuid:ID|\\p{XDigit}{32}"
            .replace("ID", "\\p{XDigit}{8}(-\\p{XDigit}{4}){3}-\\p{XDigit}{12}"));

    /** @throws IllegalArgumentException if a header is malformed, missing or repeated */
    static CallContext read(Function<String, List<String>> headers) {
        return new CallContext(parseXid(readOne(headers, XID)), parsePath(readOne(headers, BRANCH)));
    }

    static String readOne(Function<String, List<String>> headers, String name) {
        List<String> values = headers.apply(name);
        if (values.size() != 1) {
            throw new IllegalArgumentException(name + (values.isEmpty() ? " is missing" : " appears more than once"));
        }
        return values.get(0);
    }

    private static UUID parseXid(String text) {
        if (XID_FORMS.matcher(text).matches()) {
            UUID xid = Xids.fromBytes(ByteString.fromHex(text.replaceAll(".*:|[-{}]", "")));
            if (xid.version() == 7 && xid.variant() == 2) {
                return xid;
            }
        }
        throw new IllegalArgumentException(XID + " is not a transaction id: expected a UUID of version 7");
    }

    private static int parsePath(String text) {
        long path = text.matches("0*\\d{1,10}") ? Long.parseLong(text) : 0;
        long rest = path;
        while ((rest & 0xFF) != 0) {
            rest >>= 8;
        }
        if (path == 0 || rest != 0 || path >= 1L << 32) {
            throw new IllegalArgumentException(BRANCH + " is not a branch number that was reserved for a call");
        }
        return (int) path;
    }

    /** The context of a call within this one. The path is 0 where the transaction began. */
    CallContext call(int number) {
        int depth = Integer.BYTES - Integer.numberOfLeadingZeros(path) / 8;
        if (number < 1 || number > 255) {
            throw new IllegalArgumentException("a service can have at most 255 calls and branches in a transaction");
        }
        if (depth == Integer.BYTES) {
            throw new IllegalArgumentException("calls are nested 5 deep, the limit is 4");
        }
        return new CallContext(xid, path | number << 8 * depth);
    }
}
