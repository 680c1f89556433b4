package dev.verdict.clinic.boot3;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.clinic.Jvm;
import java.nio.charset.StandardCharsets;
import java.util.stream.Stream;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.SpringApplication;

@Timeout(60)
class OldBootTest {
    @ParameterizedTest
    @ValueSource(strings = {"2.7.18", "3.4.13"})
    void stopsWithTheReason(String version) throws Exception {
        Stream<String> jars = Stream.concat(Stream.of("target/dependency/spring-boot-" + version + ".jar"),
                Jvm.classPath().filter(entry -> entry.matches(
                        ".*/(spring-(aop|beans|context|core|expression|jcl)|verdict-spring-boot-starter)/.*")));
        Process process = Jvm.command(jars, SpringApplication.class.getName(), "--spring.main.sources=java.lang.Object")
                .start();
        String output = new String(process.getInputStream().readAllBytes(), StandardCharsets.UTF_8);
        assertTrue(output.contains("needs Spring Boot 3.5 or later, and this application has " + version), output);
        assertEquals(1, process.waitFor());
    }
}
