package dev.verdict.scenarios;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import dev.verdict.AbortedException;
import dev.verdict.BranchTable;
import dev.verdict.KeyInUseException;
import dev.verdict.RefusedException;
import dev.verdict.Result;
import dev.verdict.Saga;
import dev.verdict.Transaction;
import dev.verdict.UnknownOutcomeException;
import dev.verdict.Verdict;
import dev.verdict.jta.OutcomeUnknownException;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.sql.SQLException;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.stream.IntStream;
import org.postgresql.ds.PGSimpleDataSource;

/** The driver for the Java SDK. tests/scenarios/README.md describes the protocol. */
public final class Driver {
    private final Verdict verdict;
    private UUID lastSaga;
    private Transfer transfer;

    private Driver(Verdict verdict) {
        this.verdict = verdict;
    }

    public static void main(String[] arguments) throws Exception {
        List<JsonElement> nodes = Json.parse(arguments[0]).getAsJsonArray("nodes").asList();
        try (Verdict verdict = Verdict.builder().nodes(nodes.stream().map(JsonElement::getAsString).toList()).build();
                BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8))) {
            Driver driver = new Driver(verdict);
            for (String line = input.readLine(); line != null; line = input.readLine()) {
                Json.send(driver.answer(Json.parse(line)));
            }
        }
    }

    private Map<String, Object> answer(JsonObject request) throws Exception {
        try {
            return switch (request.get("do").getAsString()) {
                case "serve" -> serve(request);
                case "saga", "wait" -> describe(runSaga(request));
                case "get" -> describe(verdict.status(lastSaga));
                case "atomic" -> describe(runTransaction(request));
                case "transfer" -> {
                    transfer = new Transfer(verdict, request.getAsJsonArray("work"));
                    yield Map.of("xid", transfer.xid.toString());
                }
                case "commit" -> transfer.commit();
                case "retry" -> Retry.run(verdict, request);
                case "publish" -> Events.publish(request);
                case "consume" -> Events.consume(request);
                default -> throw new IllegalArgumentException("the Java driver has no request " + request.get("do"));
            };
        } catch (AbortedException e) {
            return describe(e.result());
        } catch (RefusedException e) {
            return Map.of("error", e.code().name());
        } catch (KeyInUseException e) {
            return Map.of("error", "EXISTING");
        } catch (UnknownOutcomeException | OutcomeUnknownException e) {
            return Map.of("error", "UNKNOWN");
        }
    }

    private Map<String, Object> serve(JsonObject request) throws SQLException {
        URI url = URI.create(request.get("database").getAsString());
        PGSimpleDataSource database = new PGSimpleDataSource();
        database.setUrl("jdbc:postgresql://" + url.getHost() + ":" + url.getPort() + url.getPath());
        database.setUser(url.getUserInfo());
        List<String> resources = List.of(request.get("json").getAsString(), request.get("bytes").getAsString());
        verdict.attach(resources, BranchTable.open(database, new Steps())).awaitAttached(Duration.ofMinutes(1));
        return Map.of();
    }

    private Result runSaga(JsonObject request) {
        Saga saga = verdict.saga(request.get("key").getAsString());
        for (JsonElement each : request.getAsJsonArray("steps")) {
            JsonObject step = each.getAsJsonObject();
            String resource = step.get("resource").getAsString();
            Saga.Step added = switch (step.has("kind") ? step.get("kind").getAsString() : "step") {
                case "pivot" -> saga.pivot(resource, step.toString());
                case "retriable" -> saga.retriable(resource, step.toString());
                default -> saga.step(resource, step.toString());
            };
            if (step.has("after")) {
                added.after(step.getAsJsonArray("after").asList().stream().map(JsonElement::getAsInt).toList());
            }
        }
        boolean waits = request.get("do").getAsString().equals("wait");
        Result result = waits ? saga.start().await(Duration.ofMinutes(1)) : saga.run();
        lastSaga = result.xid();
        return result;
    }

    private Result runTransaction(JsonObject request) {
        try (Transaction transaction =
                request.has("key") ? verdict.beginOnce(request.get("key").getAsString()) : verdict.transaction()) {
            for (JsonElement step : request.getAsJsonArray("steps")) {
                transaction.add(step.getAsJsonObject().get("resource").getAsString(), step.toString());
            }
            return Json.isSet(request, "rollback") ? transaction.rollback("not wanted") : transaction.commit();
        }
    }

    static Map<String, Object> describe(Result result) {
        Map<Integer, int[]> raw = new HashMap<>();
        result.results().forEach((number, value) -> {
            byte[] bytes = value.bytes();
            raw.put(number, IntStream.range(0, bytes.length).map(i -> Byte.toUnsignedInt(bytes[i])).toArray());
        });
        return Map.of("outcome", result.message().getOutcome().name(), "code", result.reason().getCode(),
                "source_code", result.reason().getSourceCode(), "reason", result.reason().getText(),
                "retryable", result.reason().getRetryable(), "dropped", result.resultsDropped(),
                "results", Json.decode(result.results()), "raw", raw);
    }
}
