package dev.verdict.scenarios;

import com.google.gson.JsonObject;
import dev.verdict.Event;
import dev.verdict.Inbox;
import dev.verdict.NewEvent;
import dev.verdict.Outbox;
import dev.verdict.Payload;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;

/** The requests for the outbox and the inbox. */
final class Events {
    private Events() {
    }

    private static Connection begin(JsonObject request) throws SQLException {
        URI url = URI.create(request.get("database").getAsString());
        String driver = url.getScheme().equals("mysql") ? "mariadb" : "postgresql";
        Connection db = DriverManager.getConnection(
                "jdbc:" + driver + "://" + url.getHost() + ":" + url.getPort() + url.getPath(), url.getUserInfo(), "");
        db.setAutoCommit(false);
        return db;
    }

    private static Map<String, String> headers(JsonObject request) {
        Map<String, String> headers = new HashMap<>();
        request.getAsJsonObject("headers").asMap().forEach((name, value) -> headers.put(name, value.getAsString()));
        return headers;
    }

    private static byte[] payload(JsonObject request) {
        return request.get("payload").getAsString().getBytes(StandardCharsets.ISO_8859_1);
    }

    static Map<String, Object> publish(JsonObject request) throws SQLException {
        NewEvent event = NewEvent
                .of(request.get("topic").getAsString(), request.get("key").getAsString(), Payload.of(payload(request)))
                .version(request.get("version").getAsLong()).xid(UUID.fromString(request.get("xid").getAsString()));
        headers(request).forEach(event::header);
        try (Connection db = begin(request)) {
            UUID id = Outbox.add(db, event);
            if (Json.isSet(request, "rollback")) {
                db.rollback();
            } else {
                db.commit();
            }
            return Map.of("id", id);
        }
    }

    static Map<String, Object> consume(JsonObject request) throws SQLException {
        List<Map<String, Object>> handled = new ArrayList<>();
        try (Connection db = begin(request)) {
            Inbox.Applied applied = new Inbox(request.get("consumer").getAsString()).apply(db,
                    Event.read(headers(request), payload(request)),
                    Inbox.Order.valueOf(request.get("order").getAsString()),
                    (same, event) -> handled.add(describe(event)));
            db.commit();
            return Map.of("applied", applied, "handled", handled);
        }
    }

    private static Map<String, Object> describe(Event event) {
        return Map.of("id", event.id(), "topic", event.topic(), "key", event.key(), "headers", event.headers(),
                "payload", new String(event.payload().bytes(), StandardCharsets.ISO_8859_1),
                "version", event.version().orElseThrow(), "xid", event.xid().orElseThrow());
    }
}
