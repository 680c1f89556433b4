package dev.verdict.spring;

import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.Verdict;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.context.properties.source.MapConfigurationPropertySource;

/** A client connects with its first call, and these make none. */
class InsecureTest {
    private static Verdict makeClient(Map<String, String> further) {
        MapConfigurationPropertySource source = new MapConfigurationPropertySource(further);
        source.put("verdict.nodes", "192.0.2.1:7401");
        source.put("verdict.token", "secret");
        VerdictProperties properties = new Binder(source).bind("verdict", VerdictProperties.class).get();
        return new VerdictAutoConfiguration().verdictClient(properties);
    }

    @Test
    void tokenWithoutTlsNeedsTheProperty() {
        String text = assertThrows(IllegalArgumentException.class, () -> makeClient(Map.of())).getMessage();
        assertTrue(text.contains("verdict.insecure=true"), text);
        makeClient(Map.of("verdict.insecure", "true")).close();
    }
}
