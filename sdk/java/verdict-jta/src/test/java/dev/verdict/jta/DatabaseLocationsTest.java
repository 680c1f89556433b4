package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import dev.verdict.v1.CheckDatabaseRequest;
import dev.verdict.v1.CheckDatabaseResponse;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import org.junit.jupiter.api.Test;

/** When the cluster is asked about a database. */
class DatabaseLocationsTest {
    private final List<String> asked = new ArrayList<>();

    private void check(DatabaseLocations locations, String server, CheckDatabaseResponse.Builder answer) {
        locations.check(CheckDatabaseRequest.newBuilder().setResource("bank").setServer(server).build(), request -> {
            asked.add(request.getServer());
            return answer.build();
        });
    }

    @Test
    void onlyAcceptanceIsRememberedForGood() {
        DatabaseLocations locations = new DatabaseLocations(Duration.ZERO);
        for (int round = 0; round < 2; round++) {
            check(locations, "right", CheckDatabaseResponse.newBuilder());
            check(locations, "unknown", CheckDatabaseResponse.newBuilder().setUnchecked("no agent"));
            assertThrows(IllegalStateException.class,
                    () -> check(locations, "wrong", CheckDatabaseResponse.newBuilder().setMismatch("another")));
        }
        assertEquals(List.of("right", "unknown", "wrong", "unknown", "wrong"), asked);
    }

    @Test
    void uncheckedDatabaseIsNotAskedAboutAtOnce() {
        DatabaseLocations locations = new DatabaseLocations(Duration.ofHours(1));
        for (String server : List.of("one", "one", "two")) {
            check(locations, server, CheckDatabaseResponse.newBuilder().setUnchecked("no agent"));
        }
        assertEquals(List.of("one", "two"), asked);
    }
}
