package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import dev.verdict.ResourceCheck;
import dev.verdict.Verdict;
import dev.verdict.v1.CheckDatabaseRequest;
import dev.verdict.v1.CheckDatabaseResponse;
import io.grpc.Server;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import java.net.InetSocketAddress;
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

    @Test
    void nodeWithoutTheCallLeavesTheDatabaseUnchecked() throws Exception {
        Server older = NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0)).build().start();
        try (Verdict client = Verdict.builder().ignoreEnvironment().nodes("127.0.0.1:" + older.getPort()).build()) {
            assertEquals("the node runs an older release", ResourceCheck
                    .compareDatabase(client, CheckDatabaseRequest.getDefaultInstance(), Duration.ofSeconds(30))
                    .getUnchecked());
        } finally {
            older.shutdownNow();
        }
    }
}
