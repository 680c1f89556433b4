import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.node.JsonNodeFactory;
import io.debezium.embedded.Connect;
import io.debezium.engine.DebeziumEngine;
import java.io.PrintStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.Properties;
import org.apache.kafka.connect.source.SourceRecord;
import org.apache.kafka.connect.storage.Converter;
import org.apache.kafka.connect.storage.HeaderConverter;

/**
 * Runs Debezium's engine with a properties file until standard input ends. Serializes each record with the configured
 * converters, as Kafka Connect does, and prints it as a line of JSON with the value in Base64.
 */
public record Launcher(Converter keys, Converter values, HeaderConverter headers) {
    private static final PrintStream OUT = new PrintStream(System.out, true, UTF_8);

    public static void main(String[] arguments) throws Exception {
        var properties = new Properties();
        try (var file = Files.newBufferedReader(Path.of(arguments[0]))) {
            properties.load(file);
        }
        var launcher = new Launcher(
                (Converter) create(properties, "key.converter"),
                (Converter) create(properties, "value.converter"),
                (HeaderConverter) create(properties, "header.converter"));
        launcher.keys.configure(Map.of(), true);
        launcher.values.configure(Map.of(), false);
        var engine = DebeziumEngine.create(Connect.class)
                .using(properties)
                .using((success, message, error) -> {
                    System.err.println(message);
                    System.exit(success ? 0 : 1);
                })
                .notifying(event -> launcher.print(event.value()))
                .build();
        new Thread(engine).start();
        System.in.readAllBytes();
        engine.close();
    }

    private static Object create(Properties properties, String name) throws ReflectiveOperationException {
        return Class.forName(properties.getProperty(name)).getConstructor().newInstance();
    }

    private static String decode(byte[] bytes) {
        return bytes == null ? null : new String(bytes, UTF_8);
    }

    private void print(SourceRecord record) {
        var topic = record.topic();
        var line = JsonNodeFactory.instance.objectNode()
                .put("topic", topic)
                .put("key", decode(keys.fromConnectData(topic, record.keySchema(), record.key())))
                .put("value", values.fromConnectData(topic, record.valueSchema(), record.value()));
        var texts = line.putObject("headers");
        for (var each : record.headers()) {
            texts.put(each.key(), decode(headers.fromConnectHeader(topic, each.key(), each.schema(), each.value())));
        }
        OUT.println(line);
    }
}
