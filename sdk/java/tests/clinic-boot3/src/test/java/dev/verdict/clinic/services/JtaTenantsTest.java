package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.servers.Await;
import jakarta.persistence.EntityManagerFactory;
import java.util.List;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.jta.JtaTransactionManager;

/** With {@code verdict.compatibility=jta}, no entity reaches the wrong tenant, and JTA programs still work. */
class JtaTenantsTest extends JpaBase {
    private static ConfigurableApplicationContext jta;

    @BeforeAll
    static void start() {
        SchemasTest.makePlain();
        jta = SchemasTest.start("jta");
    }

    @AfterAll
    static void stop() {
        jta.close();
    }

    private static Result runPlain(String text, boolean isOpen) throws Exception {
        SchemasTest.source = pool;
        return runHere(new JpaTransactionManager(SchemasTest.plainTenants), SchemasTest.plainTenants, text, isOpen);
    }

    private static Result run(ConfigurableApplicationContext context, String text, boolean isOpen) throws Exception {
        return run(context, context.getBean(PlatformTransactionManager.class), text, isOpen);
    }

    private static Result run(ConfigurableApplicationContext context, PlatformTransactionManager manager, String text,
            boolean isOpen) throws Exception {
        SchemasTest.source = context.getBean(DataSource.class);
        Result result = runHere(manager, context.getBean(EntityManagerFactory.class), text, isOpen);
        Await.until("the provider has all connections back", () -> SchemasTest.TAKEN.get() == 0);
        return result;
    }

    private static Result runWithSpringsManager(String text, boolean isOpen) throws Exception {
        var manager = jta.getBean(VerdictTransactionManager.class);
        return run(jta, new JtaTransactionManager(manager, manager), text, isOpen);
    }

    static Stream<String> generated() {
        return generate("put look look", "newRed{ newBlue{ withoutRed{ withoutBlue{")
                .map(text -> text.substring("read{ load } ".length()).replace("put", "write{ insert }")
                        .replace("look", "load see"))
                .flatMap(body -> Stream.of("write{ " + body + "}", "write{ after{ newBlue{ " + body + "} } }"));
    }

    @ParameterizedTest
    @MethodSource("generated")
    @ValueSource(strings = {
        "write{ load blue peek red }",
        "blue write{ insert }",
        "write{ load after{ newBlue{ insert } withoutBlue{ load see } } } load see",
        "write{ load afterCommit{ newBlue{ insert } blue without{ load see } red } } load see"})
    void hibernateWorksForTheSameTenantAsInPlainSpringBoot(String text) throws Exception {
        for (boolean isOpen : List.of(true, false)) {
            Result expected = runPlain(text, isOpen);
            assertTrue(expected.hasSucceeded());
            assertEquals(expected, run(jta, text, isOpen), text);
        }
    }

    @ParameterizedTest
    @ValueSource(strings = {
        "write{ sql }",
        "write{ after{ sqlUpdate } }",
        "write{ sqlShared sqlQualified schema load sql schema after{ sqlShared } }",
        "write{ blue load sql }",
        "sql write{ without{ sql } }",
        "write{ load after{ new{ change insert } } }",
        "read{ load } read{ without{ write{ change save } } } version"})
    void aProgramForJtaKeepsItsEffects(String text) throws Exception {
        for (boolean isOpen : List.of(true, false)) {
            Result expected = runWithSpringsManager(text, isOpen);
            assertTrue(expected.hasSucceeded());
            assertEquals(expected, run(jta, text, isOpen));
        }
    }

    @Test
    void aConnectionFromAnotherPoolIsRefused() throws Exception {
        SchemasTest.source = pool;
        assertFalse(runHere(jta.getBean(PlatformTransactionManager.class), jta.getBean(EntityManagerFactory.class),
                "write{ insert }", false).hasSucceeded());
    }

    @Test
    void aMethodForAnotherTenantStillWritesTheRequestsEntities() throws Exception {
        assertEquals(List.of("(1,0,first)", "blue(3,0,)", "red(1,1,\"change 2\")"),
                run(jta, "write{ load after{ newBlue{ change insert } } }", true).rows());
    }
}
