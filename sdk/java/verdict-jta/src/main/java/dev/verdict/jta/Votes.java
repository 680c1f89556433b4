package dev.verdict.jta;

import com.google.protobuf.InvalidProtocolBufferException;
import dev.verdict.Xids;
import dev.verdict.v1.Branch;
import dev.verdict.v1.CommitRequest;
import dev.verdict.v1.Vote;
import java.util.Base64;
import java.util.List;
import java.util.UUID;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/**
 * The header with which a called service replies.
 *
 * <pre>
 *   prepared PATH BASE64 RECEIPT...    a CommitRequest with the xid and the prepared branches
 *   refused TEXT                       its work is rolled back
 *   refused conflict: TEXT             the same, and the whole transaction may be repeated
 *   mixed TEXT                         it had to roll back, but a part may be committed
 * </pre>
 *
 * @param receipts a new xid for each request that needs the outcome, and has no prepared branch. The first caller
 *     commits these as empty transactions, so that such a request can find out whether its reply was the one that
 *     counted. A READ_ONLY vote would not do: the cluster forgets it when the transaction ends.
 * @param refusal null if the work can commit
 */
record Votes(List<Branch> prepared, List<UUID> receipts, String refusal, boolean isMixed) {
    static final String HEADER = "verdict-votes";
    static final String UNJOINED = "If the service has not joined the transaction, its work may be committed";
    static final String CONFLICT = "conflict: ";
    /** Of a service that has enlisted itself. */
    static final Votes NONE = new Votes(List.of(), List.of(), null, false);
    private static final int MAX_TEXT = 1000;

    static Votes refused(String why) {
        return new Votes(List.of(), List.of(), why, false);
    }

    Votes withRefusal(String why) {
        return new Votes(prepared, receipts, why, isMixed);
    }

    boolean isConflict() {
        return refusal != null && !isMixed && refusal.startsWith(CONFLICT);
    }

    String format(CallContext call) {
        if (refusal != null) {
            String text = refusal.substring(0, Math.min(refusal.length(), MAX_TEXT));
            return (isMixed ? "mixed " : "refused ") + text.replaceAll("[^!-~]+", " ").strip();
        }
        CommitRequest list =
                CommitRequest.newBuilder().setXid(Xids.toBytes(call.xid())).addAllBranches(prepared).build();
        return "prepared " + Integer.toUnsignedString(call.path()) + " "
                + Base64.getEncoder().encodeToString(list.toByteArray())
                + receipts.stream().map(each -> " " + each).collect(Collectors.joining());
    }

    /** Anything but the votes for this call is a refusal. */
    static Votes parse(String header, CallContext call) {
        if (header == null) {
            return refused("its reply lacks " + HEADER + ", or a proxy has dropped that. " + UNJOINED);
        }
        if (header.startsWith("refused ") || header.startsWith("mixed ")) {
            return new Votes(List.of(), List.of(), header.substring(header.indexOf(' ') + 1),
                    header.startsWith("mixed "));
        }
        try {
            String[] words = header.split(" ");
            List<Branch> prepared = CommitRequest.parseFrom(Base64.getDecoder().decode(words[2])).getBranchesList();
            Votes votes = new Votes(prepared, Stream.of(words).skip(3).map(UUID::fromString).toList(), null, false);
            if (votes.format(call).equals(header) && prepared.stream().allMatch(it -> it.getVote() == Vote.PREPARED)) {
                return votes;
            }
            return refused("its reply has the votes of another call, perhaps from a cache");
        } catch (InvalidProtocolBufferException | IllegalArgumentException | IndexOutOfBoundsException error) {
            return refused("its reply has a malformed " + HEADER);
        }
    }
}
