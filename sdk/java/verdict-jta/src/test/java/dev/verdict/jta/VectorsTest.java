package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import dev.verdict.jta.internal.db.DatabaseChecks;
import dev.verdict.jta.internal.xa.BranchXid;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HexFormat;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import org.junit.jupiter.api.Test;

/** Names, payloads and the evidence table are those that the cluster's agents expect. */
class VectorsTest {
    private static List<JsonObject> vectors(String section) throws IOException {
        List<JsonObject> all = JsonParser.parseString(Files.readString(Path.of("../../vectors.json")))
                .getAsJsonObject().getAsJsonArray(section).asList().stream().map(JsonElement::getAsJsonObject).toList();
        assertFalse(all.isEmpty());
        return all;
    }

    private static BranchXid name(JsonObject vector, String resource) {
        return new BranchXid(vector.get("cluster").getAsString(), UUID.fromString(vector.get("xid").getAsString()),
                (int) vector.get("branch").getAsLong(), BranchXid.checkResource(resource));
    }

    @Test
    void xaNames() throws IOException {
        HexFormat hex = HexFormat.of().withUpperCase();
        for (JsonObject vector : vectors("xa")) {
            BranchXid name = name(vector, vector.get("resource").getAsString());
            assertEquals(vector.get("format").getAsInt(), name.getFormatId());
            assertEquals(vector.get("gtrid").getAsString(), hex.formatHex(name.getGlobalTransactionId()));
            assertEquals(vector.get("bqual").getAsString(), hex.formatHex(name.getBranchQualifier()));
            assertEquals(vector.get("gid").getAsString(), name.postgresGid());
            assertEquals(Optional.of(name), BranchXid.parse(name, name.cluster(), name.resource()));
            assertEquals(Optional.empty(), BranchXid.parse(name, "1".repeat(32), name.resource()));
            assertEquals(Optional.empty(), BranchXid.parse(name, name.cluster(), "other"));
        }
        assertThrows(IllegalArgumentException.class, () -> BranchXid.checkResource("r".repeat(61)));
    }

    @Test
    void sessionNames() throws IOException {
        for (JsonObject vector : vectors("session_names")) {
            vector.addProperty("branch", 1);
            assertEquals(vector.get("name").getAsString(), name(vector, "bank")
                    .sessionName(vector.get("own").getAsString(), vector.get("seconds").getAsLong()));
        }
    }

    @Test
    void postgresNamesAndEvidence() throws IOException {
        for (JsonObject vector : vectors("postgres")) {
            assertEquals(vector.get("name").getAsString(), name(vector, "bank").postgresGid());
        }
        for (JsonObject vector : vectors("evidence")) {
            assertEquals(vector.get("payload").getAsString(), PostgresResource.formatEvidence(
                    vector.get("transaction").getAsString(), vector.get("system").getAsString(),
                    vector.get("timeline").getAsString(),
                    vector.has("position") ? vector.get("position").getAsString() : null));
        }
    }

    private static CallContext readContext(JsonElement headers) {
        return CallContext.read(name -> headers.getAsJsonArray().asList().stream().map(JsonElement::getAsJsonArray)
                .filter(pair -> pair.get(0).getAsString().equals(name)).map(it -> it.get(1).getAsString()).toList());
    }

    @Test
    void contexts() throws IOException {
        JsonObject all = JsonParser.parseString(Files.readString(Path.of("../../vectors.json"))).getAsJsonObject()
                .getAsJsonObject("context");
        all.getAsJsonArray("read").addAll(all.getAsJsonArray("written"));
        for (JsonElement each : all.getAsJsonArray("read")) {
            JsonObject vector = each.getAsJsonObject();
            assertEquals(new CallContext(UUID.fromString(vector.get("xid").getAsString()),
                    (int) vector.get("branch").getAsLong()), readContext(vector.get("headers")));
        }
        for (JsonElement each : all.getAsJsonArray("refused")) {
            assertThrows(IllegalArgumentException.class, () -> readContext(each), each::toString);
        }
        for (JsonElement each : all.getAsJsonArray("calls")) {
            JsonObject vector = each.getAsJsonObject();
            CallContext outer = new CallContext(null, (int) vector.get("branch").getAsLong());
            int step = vector.get("step").getAsInt();
            if (vector.has("call")) {
                assertEquals((int) vector.get("call").getAsLong(), outer.call(step).path());
            } else {
                assertThrows(IllegalArgumentException.class, () -> outer.call(step));
            }
        }
    }

    @Test
    void databaseServers() throws IOException {
        JsonObject all = JsonParser.parseString(Files.readString(Path.of("../../vectors.json"))).getAsJsonObject();
        assertEquals(all.get("postgres_position").getAsString(), PostgresResource.POSITION);
        JsonObject servers = all.getAsJsonObject("database_servers");
        assertEquals(servers.get("postgres").getAsString(), DatabaseLocations.POSTGRES_SERVER);
        assertEquals(servers.get("mysql").getAsString(), DatabaseLocations.MYSQL_SERVER);
    }

    @Test
    void evidenceTable() throws IOException {
        String file = Files.readString(Path.of("../../../client/participant/src/mysql/verdict_branches.sql"));
        assertEquals(file.replaceAll("(?m)^--.*", "").strip(), DatabaseChecks.CREATE_TABLE);
    }
}
