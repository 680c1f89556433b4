package dev.verdict.spring;

import dev.verdict.Verdict;
import dev.verdict.VerdictException;
import dev.verdict.v1.ClusterStatusResponse;
import java.time.Duration;
import java.util.HexFormat;
import java.util.Map;
import java.util.TreeMap;

/** Whether the cluster can decide this application's transactions. The status is one of Actuator's codes. */
record ClusterHealth(String status, Map<String, Object> details) {
    /** Long enough to leave a silent node. */
    private static final Duration LIMIT = Duration.ofSeconds(3);

    static ClusterHealth check(Verdict client, VerdictProperties properties) {
        if (properties.testMode() || client.isInTestMode()) {
            return new ClusterHealth("UNKNOWN", Map.of("testMode", true));
        }
        try {
            ClusterStatusResponse cluster = client.clusterStatus(LIMIT);
            if (!cluster.getNotServing().isEmpty()) {
                return down("node " + cluster.getNode() + ": " + cluster.getNotServing());
            }
            return new ClusterHealth("UP", new TreeMap<>(Map.of(
                    "cluster", HexFormat.of().formatHex(cluster.getCluster().toByteArray()),
                    "leader", cluster.getLeader())));
        } catch (VerdictException error) {
            return down(error.getMessage());
        }
    }

    private static ClusterHealth down(String error) {
        return new ClusterHealth("DOWN", Map.of("error", error));
    }
}
