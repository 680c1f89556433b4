package dev.verdict;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import com.google.protobuf.ByteString;
import dev.verdict.Rules.Answer;
import dev.verdict.Rules.Plan;
import dev.verdict.Rules.Request;
import dev.verdict.v1.ErrorDetail;
import dev.verdict.v1.Vote;
import io.grpc.Metadata;
import io.grpc.Status;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HexFormat;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import org.junit.jupiter.api.Test;

/** The rules that all SDKs share. */
class VectorsTest {
    static List<JsonObject> vectors(String section) throws IOException {
        JsonObject all = JsonParser.parseString(Files.readString(Path.of("../../vectors.json"))).getAsJsonObject();
        assertFalse(all.getAsJsonArray(section).isEmpty());
        return all.getAsJsonArray(section).asList().stream().map(JsonElement::getAsJsonObject).toList();
    }

    private static String text(JsonObject vector, String name, String otherwise) {
        return vector.has(name) ? vector.get(name).getAsString() : otherwise;
    }

    private static Status status(JsonObject vector) {
        return Status.Code.valueOf(vector.get("status").getAsString()).toStatus();
    }

    @Test
    void errors() throws IOException {
        for (JsonObject vector : vectors("errors")) {
            String name = text(vector, "detail", "CODE_UNSPECIFIED");
            int code = name.equals("CODE_OF_A_LATER_VERSION") ? 999 : ErrorDetail.Code.valueOf(name).getNumber();
            Failure failure = new Failure(status(vector), ErrorDetail.newBuilder().setCodeValue(code).build());
            boolean isFinal = failure.retry() == Failure.Retry.NEVER;
            assertEquals(text(vector, "next", ""), isFinal ? "REFUSED" : "RETRY_" + failure.retry(), vector::toString);
            assertEquals(text(vector, "refusal", ""), isFinal ? failure.refusal().code().name() : "", vector::toString);
        }
    }

    @Test
    void details() throws IOException {
        for (JsonObject vector : vectors("details")) {
            Metadata trailers = new Metadata();
            trailers.put(Failure.DETAILS, HexFormat.of().parseHex(text(vector, "trailer", "")));
            ErrorDetail found = Failure.of(status(vector), trailers).detail();
            assertEquals(vector.has("detail") ? vector.get("detail").toString() : "[0,\"\",0]",
                    "[" + found.getCodeValue() + ",\"" + found.getLeaderAddress() + "\"," + found.getRetryAfterMs()
                    + "]", vector::toString);
        }
    }

    @Test
    void participant() throws IOException {
        for (JsonObject vector : vectors("participant")) {
            Request request = Request.valueOf(text(vector, "call", ""));
            Rules.Row row = new Rules.Row(Rules.State.valueOf(text(vector, "state", "UNKNOWN")), ByteString.EMPTY,
                    Refusal.makeReason("sold out", "", false), ByteString.EMPTY);
            Plan plan = Rules.plan(request, row, Boolean.parseBoolean(text(vector, "expired", "false")));
            Answer answer = plan.answer();
            String reply = answer == null ? "" : switch (request) {
                case PREPARE -> answer.vote().name();
                case COMMIT, ROLLBACK -> answer.settlement().name();
                default -> answer.vote() == Vote.REFUSED ? "FENCED" : "COMMITTED";
            };
            boolean retryable = answer != null && answer.reason() != null && answer.reason().getRetryable();
            assertEquals(text(vector, "reply", ""), reply, vector::toString);
            assertEquals(text(vector, "retryable", "false"), String.valueOf(retryable), vector::toString);
            assertEquals(text(vector, "run", "NONE"), plan.work().name(), vector::toString);
            assertEquals(text(vector, "next", ""), plan.row() == null ? "" : plan.row().state().name());
        }
    }

    @Test
    void markedXids() throws IOException {
        for (JsonObject vector : vectors("marked_xids")) {
            UUID xid = Xids.mark(vector.get("now_ms").getAsLong(), Long.parseLong(text(vector, "random", ""), 16));
            assertEquals(vector.get("xid").getAsString(), xid.toString());
        }
    }

    @Test
    void postdatedXids() throws IOException {
        for (JsonObject vector : vectors("postdated_xids")) {
            Optional<UUID> xid = Xids.postdate(vector.get("now_ms").getAsLong(),
                    vector.get("time_limit_ms").getAsLong(), Long.parseLong(text(vector, "random", ""), 16));
            assertEquals(vector.get("xid").toString(), xid.map(each -> "\"" + each + "\"").orElse("null"));
            assertEquals(xid.isPresent(), Xids.isPostdated(xid.orElseGet(Xids::next)));
        }
    }

    @Test
    void anXidIsAUuidV7WithItsTime() {
        long before = System.currentTimeMillis();
        UUID xid = Xids.next();
        assertEquals(List.of(7, 2), List.of(xid.version(), xid.variant()));
        assertTrue(before <= Xids.timeMillis(xid) && Xids.timeMillis(xid) <= System.currentTimeMillis());
        assertEquals(xid.toString().replace("-", ""), HexFormat.of().formatHex(Xids.toBytes(xid).toByteArray()));
    }
}
