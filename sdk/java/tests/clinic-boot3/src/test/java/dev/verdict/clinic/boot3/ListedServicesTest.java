package dev.verdict.clinic.boot3;

import static org.junit.jupiter.api.Assertions.assertEquals;

import dev.verdict.clinic.services.Service;
import dev.verdict.clinic.services.ServicesBase;
import org.junit.jupiter.api.Test;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.web.client.RestTemplateBuilder;
import org.springframework.web.client.RestTemplate;

/** Spring Boot 3 has its own customizers. The module spring-cloud tests the other clients. */
class ListedServicesTest extends ServicesBase {
    @Test
    void aTemplateFromTheBuilderJoins() throws Exception {
        String[] settings = arguments("bank", "--server.port=0", "--verdict.services=127.0.0.1");
        try (var context = SpringApplication.run(Service.class, settings)) {
            Service caller = context.getBean(Service.class);
            RestTemplate http = context.getBean(RestTemplateBuilder.class).build();
            caller.methods.run(() -> {
                caller.methods.add(account, -5);
                http.postForLocation(shop.url() + "/credit/" + account, null);
                assertEquals(100, shop.methods.read(account));
            });
        }
        assertMoved(5);
    }
}
