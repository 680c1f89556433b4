package dev.verdict.scenarios;

import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParseException;
import com.google.gson.JsonPrimitive;
import com.google.gson.Strictness;
import dev.verdict.Payload;
import java.nio.charset.StandardCharsets;
import java.util.Map;

/** The lines that the driver exchanges with the test. */
final class Json {
    private static final Gson GSON = new GsonBuilder().setStrictness(Strictness.STRICT).create();

    private Json() {
    }

    static JsonObject parse(String text) {
        return GSON.fromJson(text, JsonObject.class);
    }

    static JsonObject decode(Map<Integer, Payload> results) {
        JsonObject values = new JsonObject();
        results.forEach((number, result) -> values.add(number.toString(), decode(result)));
        return values;
    }

    private static JsonElement decode(Payload result) {
        try {
            return GSON.fromJson(result.text(), JsonElement.class);
        } catch (JsonParseException | IllegalStateException e) {
            return new JsonPrimitive("not JSON");
        }
    }

    static boolean isSet(JsonObject object, String flag) {
        return object.has(flag) && object.get(flag).getAsBoolean();
    }

    static synchronized void send(Map<String, ?> message) {
        System.out.writeBytes((GSON.toJson(message) + "\n").getBytes(StandardCharsets.UTF_8));
        System.out.flush();
    }
}
