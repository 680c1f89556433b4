package dev.verdict.scenarios;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import dev.verdict.Verdict;
import dev.verdict.jta.VerdictDataSource;
import dev.verdict.jta.VerdictTransactionManager;
import java.net.URI;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import javax.sql.DataSource;

/** The request {@code retry}, with a transaction manager of its own. */
final class Retry {
    private final VerdictTransactionManager manager;
    private final JsonObject request;
    private final List<JsonObject> work;
    private final Map<String, DataSource> pools = new HashMap<>();
    private final Exception ownError = new Exception("thrown by the scenario");
    private int attempts;

    private Retry(VerdictTransactionManager manager, JsonObject request) throws SQLException {
        this.manager = manager;
        this.request = request;
        work = request.getAsJsonArray("work").asList().stream().map(JsonElement::getAsJsonObject).toList();
        for (JsonObject part : work) {
            String resource = part.get("resource").getAsString();
            URI url = URI.create(part.get("url").getAsString());
            pools.put(resource, VerdictDataSource.builder(manager, resource, Transfer.makeSource(url)).build());
        }
    }

    static Map<String, Object> run(Verdict verdict, JsonObject request) throws Exception {
        try (VerdictTransactionManager manager = VerdictTransactionManager.builder(verdict).build()) {
            manager.setTransactionTimeout(request.get("timeout_ms").getAsInt() / 1000);
            return new Retry(manager, request).answer();
        }
    }

    private Map<String, Object> answer() {
        int limit = request.get("attempts").getAsInt();
        Duration total = Duration.ofMillis(request.get("total_timeout_ms").getAsLong());
        try {
            if (total.isZero()) {
                manager.retrying(limit, this::attempt);
            } else {
                manager.retrying(limit, total, this::attempt);
            }
            return Map.of("end", "committed", "attempts", attempts);
        } catch (Exception error) {
            String end = error == ownError ? "own error" : "failed";
            return Map.of("end", end, "attempts", attempts, "text", error.toString());
        }
    }

    private Void attempt() throws Exception {
        attempts++;
        manager.begin();
        for (JsonObject part : work) {
            try (Connection db = pools.get(part.get("resource").getAsString()).getConnection()) {
                if (Json.isSet(part, "serializable")) {
                    db.setTransactionIsolation(Connection.TRANSACTION_SERIALIZABLE);
                }
                try (Statement statement = db.createStatement()) {
                    statement.execute(part.get("sql").getAsString().replace("{attempt}", Integer.toString(attempts)));
                }
            }
        }
        if (Json.isSet(request, "throws")) {
            throw ownError;
        }
        manager.commit();
        return null;
    }
}
