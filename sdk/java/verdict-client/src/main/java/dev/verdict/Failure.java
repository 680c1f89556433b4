package dev.verdict;

import com.google.protobuf.Any;
import com.google.protobuf.InvalidProtocolBufferException;
import dev.verdict.v1.ErrorDetail;
import io.grpc.Metadata;
import io.grpc.Status;
import java.util.Objects;
import java.util.stream.Stream;

/**
 * A failed attempt of a call.
 *
 * @param detail empty if the error does not come from Verdict
 */
record Failure(Status status, ErrorDetail detail) {
    static final Metadata.Key<byte[]> DETAILS =
            Metadata.Key.of("grpc-status-details-bin", Metadata.BINARY_BYTE_MARSHALLER);
    private static final String MISSING_SERVICE = "the node is older than 0.1.5, or a proxy does not pass the service: "
            + "upgrade the node, or pass all paths that begin with /verdict.v1.";

    /** How to repeat a call. */
    enum Retry {
        /** At once, if the error names the leader. */
        AT_LEADER,
        /** The cluster has no room. The call had no effect. */
        LATER,
        /** The call may have taken effect. */
        ANYWHERE,
        /** The refusal is final. */
        NEVER
    }

    static Failure of(Status status, Metadata trailers) {
        byte[] encoded = trailers.get(DETAILS);
        return new Failure(status, encoded == null ? ErrorDetail.getDefaultInstance() : decode(encoded));
    }

    private static ErrorDetail decode(byte[] encoded) {
        try {
            for (Any packed : com.google.rpc.Status.parseFrom(encoded).getDetailsList()) {
                if (packed.is(ErrorDetail.class)) {
                    return packed.unpack(ErrorDetail.class);
                }
            }
            return ErrorDetail.getDefaultInstance();
        } catch (InvalidProtocolBufferException e) {
            return ErrorDetail.getDefaultInstance();
        }
    }

    Retry retry() {
        return switch (detail.getCode()) {
            case NOT_LEADER -> Retry.AT_LEADER;
            case OVERLOADED -> Retry.LATER;
            case INTERRUPTED, STORAGE -> Retry.ANYWHERE;
            // The error comes from the transport, a proxy, or a later release.
            case CODE_UNSPECIFIED, UNRECOGNIZED -> switch (status.getCode()) {
                // The message is larger than a node accepts.
                case OUT_OF_RANGE -> Retry.NEVER;
                case UNIMPLEMENTED -> Retry.NEVER;
                case RESOURCE_EXHAUSTED -> Retry.LATER;
                default -> Retry.ANYWHERE;
            };
            default -> Retry.NEVER;
        };
    }

    /** Whether nothing shows that the node has seen the call. */
    boolean isUnanswered() {
        return detail.getCodeValue() == 0 && retry() == Retry.ANYWHERE;
    }

    boolean isMissingService() {
        return status.getCode() == Status.Code.UNIMPLEMENTED;
    }

    RefusedException refusal() {
        boolean isKnown = detail.getCodeValue() != 0 && detail.getCode() != ErrorDetail.Code.UNRECOGNIZED;
        return new RefusedException(isKnown ? detail.getCode() : ErrorDetail.Code.INVALID, text(), null);
    }

    String text() {
        if (isMissingService()) {
            return MISSING_SERVICE;
        }
        String text = status.getDescription() == null ? status.getCode().name() : status.getDescription();
        if (status.getCause() == null) {
            return text;
        }
        // The transport adds its pipeline in a second line, and wraps the reason of a failed handshake.
        Throwable root = Stream.iterate(status.getCause(), Objects::nonNull, Throwable::getCause).limit(20)
                .reduce((outer, inner) -> inner).orElseThrow();
        return text.lines().findFirst().orElse("") + ": " + root;
    }
}
