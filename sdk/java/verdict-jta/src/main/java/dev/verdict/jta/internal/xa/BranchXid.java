package dev.verdict.jta.internal.xa;

import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.Base64;
import java.util.HexFormat;
import java.util.Optional;
import java.util.UUID;
import java.util.regex.Pattern;
import javax.transaction.xa.Xid;

/**
 * The XA name of a branch. The cluster finds branches by it, so it is the same in every language.
 *
 * <pre>
 *   format 1448232020    gtrid: cluster (16 bytes), xid (16 bytes)    bqual: number (4 bytes), resource
 * </pre>
 *
 * @param cluster the cluster's id, as 32 hexadecimal digits
 * @param number unsigned
 */
public record BranchXid(String cluster, UUID xid, int number, String resource) implements Xid {
    /** "VRDT". */
    static final int FORMAT = 0x5652_4454;
    private static final Pattern RESOURCE = Pattern.compile("[a-z0-9._-]{1,60}");
    /** PostgreSQL cuts a longer application_name. */
    private static final int MAX_NAME_BYTES = 63;
    private static final Pattern SESSION_SUFFIX = Pattern.compile("(^| )v:[\\w-]{24}(:\\d+)?$");

    public static String checkResource(String resource) {
        if (resource == null || !RESOURCE.matcher(resource).matches()) {
            throw new IllegalArgumentException(
                    "\"" + resource + "\" is an invalid resource name: use 1 to 60 characters of a-z 0-9 - _ .");
        }
        return resource;
    }

    /** Empty if the name belongs to another transaction manager, cluster or resource. */
    public static Optional<BranchXid> parse(Xid name, String cluster, String resource) {
        if (name.getFormatId() != FORMAT) {
            return Optional.empty();
        }
        byte[] gtrid = name.getGlobalTransactionId();
        byte[] bqual = name.getBranchQualifier();
        if (gtrid == null || bqual == null || gtrid.length != 32 || bqual.length < 4) {
            return Optional.empty();
        }
        ByteBuffer id = ByteBuffer.wrap(gtrid);
        UUID xid = new UUID(id.getLong(16), id.getLong(24));
        BranchXid own = new BranchXid(cluster, xid, ByteBuffer.wrap(bqual).getInt(), resource);
        boolean isOwn = Arrays.equals(gtrid, own.getGlobalTransactionId())
                && Arrays.equals(bqual, own.getBranchQualifier());
        return isOwn ? Optional.of(own) : Optional.empty();
    }

    @Override
    public int getFormatId() {
        return FORMAT;
    }

    @Override
    public byte[] getGlobalTransactionId() {
        return ByteBuffer.allocate(32).put(HexFormat.of().parseHex(cluster))
                .putLong(xid.getMostSignificantBits()).putLong(xid.getLeastSignificantBits()).array();
    }

    @Override
    public byte[] getBranchQualifier() {
        byte[] name = resource.getBytes(StandardCharsets.UTF_8);
        return ByteBuffer.allocate(4 + name.length).putInt(number).put(name).array();
    }

    /** The name of the prepared transaction in PostgreSQL. It needs no quoting. */
    public String postgresGid() {
        return "verdict:" + cluster + ":" + xid + ":" + Integer.toUnsignedString(number);
    }

    /** The application_name of the open branch. Shortens the own name to make room. 0 seconds are no timeout. */
    public String sessionName(String own, long seconds) {
        byte[] gtrid = getGlobalTransactionId();
        byte[] token = ByteBuffer.allocate(18).put(gtrid, 0, 2).put(gtrid, 16, 16).array();
        String suffix = "v:" + Base64.getUrlEncoder().encodeToString(token) + (seconds == 0 ? "" : ":" + seconds);
        // The application may have saved the name in an earlier branch, and set it again.
        String prefix = shorten(SESSION_SUFFIX.matcher(own).replaceFirst(""), MAX_NAME_BYTES - suffix.length() - 1);
        return prefix.isEmpty() ? suffix : prefix + " " + suffix;
    }

    /** PostgreSQL stores each byte that is not printable ASCII as up to four. */
    private static String shorten(String text, int room) {
        StringBuilder kept = new StringBuilder();
        int bytes = 0;
        for (int each : text.codePoints().toArray()) {
            String character = Character.toString(each);
            bytes += each >= ' ' && each <= '~' ? 1 : 4 * character.getBytes(StandardCharsets.UTF_8).length;
            if (bytes > room) {
                break;
            }
            kept.append(character);
        }
        return kept.toString();
    }

    @Override
    public String toString() {
        return "branch " + Integer.toUnsignedString(number) + " of " + xid + " at " + resource;
    }
}
