package dev.verdict.internal.events;

import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.util.HashMap;
import java.util.Map;

/** The JSON in which the tables keep headers. */
public final class EventHeaders {
    private EventHeaders() {
    }

    public static String write(Map<String, String> headers) {
        JsonObject object = new JsonObject();
        headers.forEach(object::addProperty);
        return object.toString();
    }

    public static Map<String, String> read(String json) {
        Map<String, String> headers = new HashMap<>();
        JsonParser.parseString(json).getAsJsonObject().entrySet()
                .forEach(header -> headers.put(header.getKey(), header.getValue().getAsString()));
        return headers;
    }
}
