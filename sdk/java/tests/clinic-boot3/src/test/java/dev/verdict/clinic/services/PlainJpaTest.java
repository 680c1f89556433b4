package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import dev.verdict.Result;
import jakarta.persistence.EntityManagerFactory;
import jakarta.persistence.EntityTransaction;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.Consumer;
import java.util.stream.Stream;
import org.hibernate.Version;
import org.hibernate.action.spi.BeforeTransactionCompletionProcess;
import org.hibernate.engine.spi.SessionImplementor;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.dao.DataAccessException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.test.util.ReflectionTestUtils;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.UnexpectedRollbackException;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Programs store and see the same as with Spring's JpaTransactionManager. Only HTTP has open-in-view. */
class PlainJpaTest extends JpaBase {
    private static void compare(String text, Consumer<Runnable> caller) throws Exception {
        for (String transport : List.of("http", "grpc")) {
            Result expected = runHere(new JpaTransactionManager(plain), plain, text, transport.equals("http"));
            Result actual = call(bank, text, transport, caller);
            // A caller also rolls back the methods before the one that has failed.
            if (!expected.hasSucceeded() && !text.contains("rival")) {
                assertEquals(List.of(false, expected.seen()), List.of(actual.hasSucceeded(), actual.seen()), text);
            } else {
                assertEquals(expected, actual, transport + ": " + text);
            }
        }
    }

    static Stream<String> generated() {
        return generate("load change change see version", "write{ write{ read{ supports{ supportsRead{");
    }

    /** Plain Spring Boot drops what listeners write without REQUIRES_NEW. */
    static Stream<String> generatedListeners() {
        return generate("load see version", "read{ supports{ new{ without{").flatMap(body -> Stream.of(
                "write{ load update after{ " + body + "items } }",
                "write{ load update afterCommit{ " + body + "items } }",
                "try{ write{ load change after{ " + body + "items } fail } }"));
    }

    @ParameterizedTest
    @MethodSource("generated")
    @ValueSource(strings = {
        "write{ sqlItem load new{ items } addItem } storedItems",
        "write{ sqlItem load without{ items } addItem } storedItems",
        "write{ sqlItem load thread{ items } addItem } storedItems",
        "write{ sqlItem load new{ storedItems items storedItems } }",
        "write{ load check insert rival }",
        "write{ load raise insert rival }",
        "write{ load raise } write{ load change }",
        "write{ load check } write{ load change }",
        "write{ load raise } version write{ load raise } version",
        "write{ load lockAndRaise } write{ load lockAndRaise } version",
        "write{ load change } write{ load raise } version",
        "write{ load check } write{ load check insert rival }",
        "write{ load change } write{ load change insert } write{ load remove }",
        "ownCommit ownCommit write{ load see }",
        "sessionCommit change sessionCommit write{ load see }",
        "sessionLoad change query write{ }",
        "write{ sessionLoad } change write{ } query",
        "supports{ sessionLoad change }",
        "statelessCommit",
        "write{ after{ load items } }",
        "write{ load update after{ without{ load see } } }",
        "read{ load afterFirst{ new{ insert } } }",
        "supports{ load change }",
        "supportsRead{ write{ load insert beforeCommit{ change } } change }",
        "write{ load change after{ items new{ insert } } }",
        "write{ load afterCommit{ items new{ insert } } }",
        "write{ insert after{ read{ load } items write{ load } items } }",
        "write{ load after{ change new{ items insert } } }",
        "write{ load update after{ new{ insert } new{ load see } } }",
        "read{ load change after{ new{ insert } write{ } } }",
        "supports{ load write{ } } change",
        "write{ load change new{ insert } without{ load see } }",
        "read{ load } new{ } without{ } write{ change }"})
    void aProgramHasTheSameEffectsWithAndWithoutACaller(String text) throws Exception {
        compare(text, Runnable::run);
        compare(text, shop.methods::run);
    }

    /** A rollback would doom the caller, and listeners would wait for its outcome. */
    @ParameterizedTest
    @MethodSource("generatedListeners")
    @ValueSource(strings = {
        "try{ write{ load change after{ load items see } fail } }",
        "try{ write{ load change rival after{ load items } } } write{ load change }",
        "try{ write{ load check insert rival } }",
        "write{ load afterCommit{ try{ write{ insert fail } } try{ supports{ fail } } new{ insert } } }",
        "try{ write{ load tooLong } } write{ insert }",
        "ownRollback{ write{ insert } sql }",
        "sql sql cursor",
        "write{ load after{ change write{ use } } }",
        "try{ write{ try{ write{ fail } } load see change } }",
        "try{ write{ load change after{ new{ load see insert } } fail } } write{ insert }",
        "write{ load after{ try{ new{ insert fail } } } } write{ change }",
        "read{ load } new{ change } without{ write{ change } }"})
    void aProgramHasTheSameEffectsWithoutACaller(String text) throws Exception {
        compare(text, Runnable::run);
    }

    @Test
    void eachMethodOfACalledServiceHasItsRevision() throws Exception {
        assertEquals(List.of("(1,2,0,)", "(2,2,2,)"),
                call(bank, "write{ create } write{ remove }", "http", shop.methods::run).revisions());
    }

    @Test
    void aFailedMethodOfACalledServiceHasListenersThatLoadLazily() throws Exception {
        compare("write{ load change after{ load items see } refuse }", shop.methods::run);
    }

    /** As Hibernate Search has. */
    @Test
    @SuppressWarnings("removal") // Hibernate 6 has only the action queue.
    void anotherLibrarysProcessRunsAfterAllMethods() throws Exception {
        List<String> events = new CopyOnWriteArrayList<>();
        JpaProgram program = program(bank.context);
        observe(program, "write{ load change } write{ change }", work -> shop.methods.run(
                () -> shop.call("http", bank, () -> {
                    var holder = (EntityManagerHolder) TransactionSynchronizationManager.getResource(
                            bank.context.getBean(EntityManagerFactory.class));
                    Object queue = holder.getEntityManager().unwrap(SessionImplementor.class).getActionQueue();
                    BeforeTransactionCompletionProcess process = session -> events.add("process");
                    ReflectionTestUtils.invokeMethod(queue,
                            Version.getVersionString().startsWith("6") ? "registerProcess" : "registerCallback",
                            process);
                    work.run();
                    events.add("methods");
                })));
        assertEquals(List.of("methods", "process"), events);
    }

    @ParameterizedTest
    @ValueSource(strings = {"after{", "afterCommit{"})
    void aListenersMethodCommitsByItself(String phase) throws Exception {
        String text = "write{ load " + phase + " write{ insert } supports{ write{ insert } } } }";
        assertEquals(3, call(bank, text, "http", Runnable::run).rows().size());
    }

    @ParameterizedTest
    @ValueSource(strings = {"ownCommit", "sessionCommit", "statelessCommit"})
    void aSessionsOwnTransactionIsRefusedWithinAnother(String step) {
        assertThrows(IllegalTransactionStateException.class,
                () -> observe(program(bank.context), "write{ " + step + " }", Runnable::run));
    }

    @ParameterizedTest
    @ValueSource(strings = {"abandon", "abandonAndClose"})
    void aSessionsAbandonedTransactionHoldsUpNoLaterWork(String step) throws Exception {
        JpaProgram program = program(bank.context);
        Result result = observe(program, step + " write{ insert } sql", Runnable::run);
        program.abandoned.forEach(EntityTransaction::rollback);
        assertEquals(List.of("(1,0,first)", "(3,0,)", "(4,0,sql)"), result.rows());
    }

    @Test
    void aTransactionThatARequestLeavesOpenIsRolledBack() throws Exception {
        Result result = observe(program(bank.context), "write{ insert }", work -> shop.call("http", bank, () -> {
            assertDoesNotThrow(bank.manager::begin);
            work.run();
        }));
        assertEquals(List.of("(1,0,first)"), result.rows());
    }

    @Test
    void aSessionThatAMethodOpensIsWrittenAtItsEnd() throws Exception {
        String text = "write{ sessionLoad change } change query";
        Result alone = call(bank, text, "grpc", Runnable::run);
        assertEquals(List.of("first", "change 2"), alone.seen());
        assertEquals(alone, call(bank, text, "grpc", shop.methods::run));
    }

    @Test
    void aDeferredConstraintIsADataAccessException() throws Exception {
        Result result = call(bank, "try{ write{ insert badAtCommit } }", "grpc", Runnable::run);
        assertEquals(List.of("DuplicateKeyException"), result.seen());
        assertEquals(List.of("(1,0,first)"), result.rows());
    }

    @Test
    void aListenerGetsAnotherSessionIfTheFirstClosesItself() throws Exception {
        try (EntityManagerFactory factory = jtaFactory("transaction.auto_close_session", "true")) {
            Result result = runHere(bank.context.getBean(PlatformTransactionManager.class), factory,
                    "write{ load change after{ write{ load see insert } write{ insert } } }", false);
            assertEquals(List.of("change 2"), result.seen());
            assertEquals(3, result.rows().size());
        }
    }

    @ParameterizedTest
    @ValueSource(strings = {"HOLD", "RELEASE_AFTER_TRANSACTION"})
    void sessionsMayKeepTheirConnections(String mode) throws Exception {
        var manager = bank.context.getBean(PlatformTransactionManager.class);
        String listening = "write{ load change after{ items read{ load see } new{ insert } } }";
        try (EntityManagerFactory factory = jtaFactory("connection.handling_mode", "DELAYED_ACQUISITION_AND_" + mode)) {
            for (String text : List.of(listening, "load try{ write{ update fail } } write{ insert } load see")) {
                for (boolean isOpen : List.of(true, false)) {
                    assertEquals(runHere(new JpaTransactionManager(plain), plain, text, isOpen),
                            runHere(manager, factory, text, isOpen), text);
                }
            }
            assertEquals(runHere(manager, factory, listening, false), observe(new JpaProgram(manager, factory, null),
                    listening, work -> shop.methods.run(() -> shop.call("grpc", bank, work))));
        }
    }

    private static EntityManagerFactory jtaFactory(String setting, String value) {
        var boots = bank.context.getBean(LocalContainerEntityManagerFactoryBean.class);
        return newFactory(factory -> {
            factory.setJtaDataSource(boots.getDataSource());
            factory.setJpaPropertyMap(boots.getJpaPropertyMap());
            factory.getJpaPropertyMap().put("hibernate." + setting, value);
        });
    }

    @Test
    void aTransactionExceptionBeforeTheCommitRollsBack() throws Exception {
        String text = "try{ write{ insert beforeCommit{ refuse } } } write{ insert }";
        assertEquals(List.of("(1,0,first)", "(3,0,)"), call(bank, text, "http", Runnable::run).rows());
    }

    @ParameterizedTest
    @ValueSource(strings = {
        "insert",
        "supports{ insert }",
        "abandonAndClose",
        "try{ write{ insert beforeCommit{ refuse } } }",
        "supports{ try{ write{ insert fail } } write{ insert } }",
        "read{ load } new{ change }",
        "read{ load } without{ write{ change } }",
        "new{ load } write{ change }"})
    void aCalledServiceRefusesWhatItWouldLose(String text) throws Exception {
        assertEquals(List.of("(1,0,first)"), call(bank, text, "http", call -> assertThrows(
                UnexpectedRollbackException.class,
                () -> shop.methods.run(() -> assertThrows(RuntimeException.class, call::run)))).rows());
    }

    @Test
    void aSessionWhoseTransactionHasFailedLoadsCommittedRows() throws Exception {
        JpaProgram program = program(bank.context);
        observe(program, "load", load -> bank.methods.run(() -> {
            program.run("load");
            load.run();
            assertThrows(DataAccessException.class, () -> bank.context.getBean(JdbcTemplate.class).execute("wrong"));
            program.run("new{ items }");
        }));
        assertEquals(List.of("tea"), program.seen);
    }
}
