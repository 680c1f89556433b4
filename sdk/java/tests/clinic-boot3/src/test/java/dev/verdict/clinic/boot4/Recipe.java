package dev.verdict.clinic.boot4;

import dev.verdict.jta.RecoveryConnection;
import dev.verdict.jta.VerdictTransactionManager;
import java.io.IOException;
import java.lang.reflect.Proxy;
import java.util.Map;
import javax.transaction.xa.XAResource;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;

/** Both sides of the recipe in services.md, as a process that can be killed. */
@EnableAutoConfiguration
@Import(Recipe.Endpoints.class)
public class Recipe {
    public static void main(String[] arguments) throws IOException {
        var settings = SpringApplication.run(Recipe.class, arguments).getEnvironment();
        System.out.println("http://127.0.0.1:" + settings.getProperty("local.server.port"));
        System.out.println("ready");
        // The input ends with the test's JVM.
        System.in.read();
        System.exit(0);
    }

    @Bean
    RestClient shop(@Value("${shop.url}") String url) {
        return RestClient.builder().baseUrl(url).build();
    }

    @RestController
    public static class Endpoints {
        private final JdbcTemplate jdbc;
        private final RestClient shop;
        private final VerdictTransactionManager manager;

        Endpoints(JdbcTemplate jdbc, RestClient shop, VerdictTransactionManager manager) {
            this.jdbc = jdbc;
            this.shop = shop;
            this.manager = manager;
        }

        @PostMapping("/pay")
        @Transactional
        public void pay(int account) {
            jdbc.update("UPDATE account SET balance = balance - 5 WHERE id = ?", account);
            shop.post().uri("/credit/{account}", account).retrieve().toBodilessEntity();
        }

        @PostMapping("/credit/{account}")
        @Transactional
        public void credit(@PathVariable int account) {
            jdbc.update("UPDATE account SET balance = balance + 5 WHERE id = ?", account);
        }

        /** A resource that is enlisted before the database hangs in the XA call {@code step}. */
        @PostMapping("/hang")
        @Transactional
        public void payAndHang(int account, String step) throws Exception {
            XAResource stop = (XAResource) Proxy.newProxyInstance(Recipe.class.getClassLoader(),
                    new Class<?>[] {XAResource.class}, (proxy, method, values) -> {
                        if (method.getName().equals(step)) {
                            System.out.println("hanging");
                            Thread.currentThread().join();
                        }
                        return Map.of(int.class, 0, boolean.class, false).get(method.getReturnType());
                    });
            manager.getTransaction().enlistResource(
                    manager.register("stop", "", () -> new RecoveryConnection(stop, () -> { })).wrap(stop));
            pay(account);
        }
    }
}
