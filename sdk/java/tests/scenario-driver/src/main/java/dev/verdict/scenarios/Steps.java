package dev.verdict.scenarios;

import com.google.gson.JsonArray;
import com.google.gson.JsonObject;
import dev.verdict.BranchCall;
import dev.verdict.Payload;
import dev.verdict.Refusal;
import dev.verdict.StepHandler;
import java.io.IOException;
import java.sql.Connection;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/** The participant of the scenarios. It does what the payload describes. */
final class Steps implements StepHandler {
    private final Set<String> failed = ConcurrentHashMap.newKeySet();

    @Override
    public Payload run(Connection db, BranchCall call) throws Exception {
        JsonObject step = Json.parse(call.payload().text());
        if (step.has("bytes")) {
            JsonArray numbers = step.getAsJsonArray("bytes");
            byte[] bytes = new byte[numbers.size()];
            for (int i = 0; i < bytes.length; i++) {
                bytes[i] = (byte) numbers.get(i).getAsInt();
            }
            return Payload.of(bytes);
        }
        Thread.sleep(step.has("sleep_ms") ? step.get("sleep_ms").getAsLong() : 0);
        report("run", call);
        if (step.has("refuse")) {
            throw new Refusal(
                    "refused by the scenario", step.get("refuse").getAsString(), Json.isSet(step, "retryable"));
        }
        if (Json.isSet(step, "fail_once") && failed.add(call.id())) {
            throw new IOException("failed by the scenario");
        }
        if (step.has("letters")) {
            return Payload.of('"' + "x".repeat(step.get("letters").getAsInt()) + '"');
        }
        return step.has("value") ? Payload.of(step.get("value").toString()) : Payload.EMPTY;
    }

    @Override
    public void undo(Connection db, BranchCall call) {
        report("undo", call);
    }

    private static void report(String action, BranchCall call) {
        Json.send(Map.of("call", action + " " + call.number(), "tag", Json.parse(call.payload().text()).get("tag"),
                "seen", Json.decode(call.results())));
    }
}
