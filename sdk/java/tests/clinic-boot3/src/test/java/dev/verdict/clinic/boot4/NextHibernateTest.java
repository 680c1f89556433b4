package dev.verdict.clinic.boot4;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.clinic.Jvm;
import dev.verdict.spring.VerdictAutoConfiguration;
import java.nio.charset.StandardCharsets;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.context.annotation.Bean;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;

@Timeout(120)
class NextHibernateTest {
    @ImportAutoConfiguration(VerdictAutoConfiguration.class)
    static class Application {
        @Bean
        LocalContainerEntityManagerFactoryBean entityManagerFactory() {
            return new LocalContainerEntityManagerFactoryBean();
        }
    }

    @Test
    void oneThatFailsTheProbeStopsTheStartWithTheReason() throws Exception {
        Stream<String> jars = Stream.concat(Stream.of("target/dependency/*"),
                Jvm.classPath().filter(entry -> !entry.matches(".*/(hibernate-core|jakarta.persistence-api)/.*")));
        Process process = Jvm.command(jars, SpringApplication.class.getName(), "--verdict.test-mode=true",
                "--spring.config.name=none", "--spring.main.web-application-type=none",
                "--spring.main.sources=" + Application.class.getName()).start();
        String output = new String(process.getInputStream().readAllBytes(), StandardCharsets.UTF_8);
        assertTrue(output.contains("does not support Hibernate 8.0.0.CR2, which lacks org.hibernate."), output);
        assertEquals(1, process.waitFor());
    }
}
