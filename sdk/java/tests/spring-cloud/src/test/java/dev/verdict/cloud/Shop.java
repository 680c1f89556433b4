package dev.verdict.cloud;

import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.VerdictFeign;
import dev.verdict.spring.VerdictHttp;
import feign.Capability;
import java.util.concurrent.CountDownLatch;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.cache.concurrent.ConcurrentMapCacheManager;
import org.springframework.cloud.client.loadbalancer.LoadBalanced;
import org.springframework.cloud.openfeign.EnableFeignClients;
import org.springframework.cloud.openfeign.FeignClient;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.http.ResponseEntity;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestTemplate;
import org.springframework.web.service.annotation.PostExchange;
import org.springframework.web.service.registry.ImportHttpServices;

/** An application that calls itself through each kind of client. */
@EnableAutoConfiguration
@EnableCaching
@EnableFeignClients(clients = {Shop.Stock.class, Shop.Twice.class, Shop.Mail.class, Shop.Dead.class})
@ImportHttpServices(group = "declared", types = Shop.Declared.class)
@Import({Shop.Endpoints.class, Shop.StockFallback.class, Shop.DeadFallback.class})
@SuppressWarnings("removal") // RestTemplate.
class Shop {
    interface Lines {
        @PostMapping("/lines/{tag}/{status}")
        void write(@PathVariable("tag") String tag, @PathVariable("status") int status);
    }

    @FeignClient(name = "stock", fallback = StockFallback.class)
    interface Stock extends Lines {
        @Cacheable("prices")
        @GetMapping("/price")
        String price();

        default void writeTwice(String tag) {
            write(tag, 200);
            write(tag, 200);
        }
    }

    static class StockFallback implements Stock {
        @Override
        public void write(String tag, int status) {
        }

        @Override
        public String price() {
            return "unknown";
        }
    }

    /** It is listed, and has its own capability too. */
    @FeignClient(name = "stock", contextId = "twice", configuration = Twice.InTransaction.class)
    interface Twice extends Lines {
        @PostMapping("/later/{tag}")
        void writeLater(@PathVariable("tag") String tag);

        class InTransaction {
            @Bean
            Capability verdictCapability(VerdictTransactionManager manager) {
                return VerdictFeign.capability(manager);
            }
        }
    }

    /** It is not listed. */
    @FeignClient(name = "mail", url = "http://127.0.0.1:${server.port}")
    interface Mail extends Lines {
    }

    /** One of its two instances is down. */
    @FeignClient(name = "dead", fallback = DeadFallback.class)
    interface Dead extends Lines {
    }

    static class DeadFallback implements Dead {
        @Override
        public void write(String tag, int status) {
        }
    }

    interface Declared {
        @PostExchange("/lines/{tag}/200")
        void write(@PathVariable("tag") String tag);
    }

    @RestController
    static class Endpoints {
        static final CountDownLatch LATER = new CountDownLatch(1);

        private final JdbcTemplate jdbc;

        Endpoints(JdbcTemplate jdbc) {
            this.jdbc = jdbc;
        }

        @PostMapping("/lines/{tag}/{status}")
        ResponseEntity<Void> write(@PathVariable("tag") String tag, @PathVariable("status") int status) {
            jdbc.update("INSERT INTO line VALUES (?)", tag);
            return ResponseEntity.status(status).build();
        }

        @PostMapping("/later/{tag}")
        void writeLater(@PathVariable("tag") String tag) throws InterruptedException {
            LATER.await();
            write(tag, 200);
        }

        @GetMapping("/price")
        String price() {
            return "5";
        }
    }

    @Bean
    ConcurrentMapCacheManager caches() {
        return new ConcurrentMapCacheManager();
    }

    @Bean
    @LoadBalanced
    RestTemplate balancedTemplate() {
        return new RestTemplate();
    }

    @Bean
    RestClient plainClient() {
        return RestClient.create();
    }

    @Bean
    RestClient clientWithInterceptor(VerdictHttp verdict) {
        return RestClient.builder().requestInterceptor(verdict.interceptor()).build();
    }
}
