package dev.verdict.program;

import com.google.gson.Gson;
import java.io.IOException;
import java.net.URI;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.List;
import java.util.Map;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.annotation.Import;

/** The program of the scenarios in Java: Spring MVC, JdbcTemplate, RestClient and gRPC. See tests/services. */
@EnableAutoConfiguration
@Import({Caller.class, GrpcEndpoint.class, HttpEndpoints.class, Steps.class})
public class Program {
    private record Settings(List<String> nodes, String resource, String url, int pool, int http, int grpc) {
    }

    public static void main(String[] arguments) throws IOException, SQLException {
        Settings settings = new Gson().fromJson(arguments[0], Settings.class);
        SpringApplication application = new SpringApplication(Program.class);
        application.setDefaultProperties(Map.of(
                "verdict.nodes", String.join(",", settings.nodes),
                "verdict.datasource.resource", settings.resource,
                "verdict.datasource.pool.max-size", settings.pool,
                "spring.datasource.url", toJdbc(URI.create(settings.url)),
                "server.port", settings.http,
                "grpc.port", settings.grpc));
        application.run();
        // The input ends with the scenario's process.
        System.in.read();
        Runtime.getRuntime().halt(0);
    }

    /** Each product gets its own driver. */
    private static String toJdbc(URI url) throws SQLException {
        String location = "://" + url.getHost() + ":" + url.getPort() + url.getPath() + "?user=" + url.getUserInfo();
        if (url.getScheme().startsWith("postgres")) {
            return "jdbc:postgresql" + location;
        }
        try (Connection probe = DriverManager.getConnection("jdbc:mariadb" + location)) {
            boolean isMariaDb = probe.getMetaData().getDatabaseProductName().equals("MariaDB");
            return isMariaDb ? "jdbc:mariadb" + location : "jdbc:mysql" + location + "&sslMode=DISABLED";
        }
    }
}
