package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotEquals;

import dev.verdict.jta.VerdictTransactionManager;
import jakarta.persistence.EntityManagerFactory;
import java.util.List;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.jta.JtaTransactionManager;

/** With {@code jta}, programs store and see the same as with Spring's unchanged JtaTransactionManager. */
class JtaJpaTest extends JpaBase {
    private static ConfigurableApplicationContext context;
    private static PlatformTransactionManager starters;
    private static EntityManagerFactory factory;

    @EnableAutoConfiguration
    static class Application {
    }

    @BeforeAll
    static void start() {
        context = SpringApplication.run(Application.class,
                Stream.of(arguments("bank", "--spring.main.web-application-type=none", "--verdict.compatibility=jta"))
                        .filter(each -> !each.startsWith("--verdict.join")).toArray(String[]::new));
        starters = context.getBean(PlatformTransactionManager.class);
        factory = context.getBean(EntityManagerFactory.class);
    }

    @AfterAll
    static void stop() {
        context.close();
    }

    /** Spring's loses changes in a method that does not use the entity manager. */
    static Stream<String> generated() {
        return generate("load change change see version", "write{ write{ read{ supports{").flatMap(body -> Stream.of(
                body, "write{ load after{ new{ " + body + "} } } see", "read{ load change after{ " + body + "} } see",
                "write{ load afterCommit{ " + body + "} } see", "try{ write{ load after{ " + body + "} fail } } see"))
                .map(text -> text.replaceAll("(write|new)\\{", "$0 use"));
    }

    @ParameterizedTest
    @MethodSource("generated")
    @ValueSource(strings = {
        "write{ load after{ new{ change insert } } }",
        "write{ load after{ new{ change save } } } write{ load change } version",
        "write{ load after{ new{ remove } } }",
        "write{ load update after{ write{ load see } } }",
        "read{ load } read{ new{ change insert } }",
        "read{ load } write{ new{ change save } } version",
        "read{ load } try{ write{ new{ change insert } fail } } items",
        "try{ write{ load change rival } }",
        "try{ write{ insert badAtCommit } }"})
    void aProgramHasTheSameEffects(String text) throws Exception {
        var manager = context.getBean(VerdictTransactionManager.class);
        for (boolean isOpenInView : List.of(true, false)) {
            assertEquals(runHere(new JtaTransactionManager(manager, manager), factory, text, isOpenInView),
                    runHere(starters, factory, text, isOpenInView), text);
        }
    }

    @ParameterizedTest
    @ValueSource(strings = {
        "read{ load } write{ change }",
        "read{ load } try{ write{ change fail } } write{ insert }",
        "read{ load } try{ write{ change new{ insert } fail } }",
        "read{ load } try{ write{ items new{ insert } fail } }",
        "read{ load afterFirst{ new{ insert } } }"})
    void aChangeEndsWithItsTransactionWhereSpringsManagerErrs(String text) throws Exception {
        var manager = context.getBean(VerdictTransactionManager.class);
        Result expected = runHere(new JpaTransactionManager(plain), plain, text, true);
        assertEquals(expected, runHere(starters, factory, text, true));
        assertNotEquals(expected, runHere(new JtaTransactionManager(manager, manager), factory, text, true));
    }
}
