package dev.verdict.program;

import com.google.gson.Gson;
import io.quarkus.runtime.Quarkus;
import io.quarkus.runtime.QuarkusApplication;
import io.quarkus.runtime.annotations.QuarkusMain;
import java.io.IOException;
import java.net.URI;
import java.util.List;
import java.util.Map;

/** The program of the scenarios in Quarkus. See tests/services. */
@QuarkusMain
public class Program {
    /** {@code properties} may be null. */
    private record Settings(
            List<String> nodes, String resource, String url, int pool, int http, Map<String, String> properties) {
    }

    public static void main(String[] arguments) {
        Settings settings = new Gson().fromJson(arguments[0], Settings.class);
        URI url = URI.create(settings.url);
        String source = Map.of("mariadb", "mariadb", "oracle", "mysql").getOrDefault(settings.resource, "");
        String prefix = source.isEmpty() ? "quarkus.datasource." : "quarkus.datasource." + source + ".";
        System.setProperty(prefix + "jdbc.url", "jdbc:" + (source.isEmpty() ? "postgresql" : source) + "://"
                + url.getHost() + ":" + url.getPort() + url.getPath());
        System.setProperty(prefix + "username", url.getUserInfo());
        System.setProperty(prefix + "jdbc.max-size", Integer.toString(settings.pool));
        System.setProperty("verdict.datasources.mysql.resource", "oracle");
        System.setProperty("verdict.nodes", String.join(",", settings.nodes));
        System.setProperty("quarkus.http.port", Integer.toString(settings.http));
        System.setProperty("program.source", source.isEmpty() ? "<default>" : source);
        System.setProperty("quarkus.hibernate-orm.active", Boolean.toString(source.isEmpty()));
        System.setProperty("quarkus.hibernate-orm.mariadb.active", Boolean.toString(source.equals("mariadb")));
        if (settings.properties != null) {
            System.getProperties().putAll(settings.properties);
        }
        Quarkus.run(UntilInputEnds.class);
    }

    /** The input ends with the scenario's process. */
    public static class UntilInputEnds implements QuarkusApplication {
        @Override
        public int run(String... arguments) throws IOException {
            System.in.read();
            return 0;
        }
    }
}
