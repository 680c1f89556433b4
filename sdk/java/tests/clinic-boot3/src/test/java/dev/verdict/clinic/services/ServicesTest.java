package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.protobuf.StringValue;
import dev.verdict.Xids;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.servers.Await;
import dev.verdict.spring.VerdictAutoConfiguration;
import dev.verdict.spring.VerdictGrpc;
import dev.verdict.spring.VerdictHttp;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.stub.ClientCalls;
import jakarta.persistence.EntityManagerFactory;
import jakarta.transaction.RollbackException;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.hibernate.SessionFactory;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.postgresql.PGConnection;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.WebApplicationContextRunner;
import org.springframework.dao.DataAccessException;
import org.springframework.http.HttpStatus;
import org.springframework.http.RequestEntity;
import org.springframework.http.client.ClientHttpRequestInterceptor;
import org.springframework.jdbc.core.ConnectionCallback;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.InvalidIsolationLevelException;
import org.springframework.transaction.UnexpectedRollbackException;
import org.springframework.transaction.jta.JtaTransactionManager;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.web.client.HttpStatusCodeException;
import org.springframework.web.server.ResponseStatusException;

class ServicesTest extends ServicesBase {
    private final List<String> events = new CopyOnWriteArrayList<>();

    /** Keeps a test's transactions out of the counts of the next one. */
    @AfterEach
    void awaitIdleServices() throws InterruptedException {
        if (bank.manager.getTransaction() != null) {
            bank.manager.rollback();
        }
        Await.until("all has ended", () -> bank.manager.activeTransactions() + shop.manager.activeTransactions() == 0);
    }

    private void pay(Runnable calls) {
        bank.methods.run(() -> {
            bank.methods.add(account, -5);
            calls.run();
        });
    }

    private void credit() {
        shop.methods.add(account, 5);
    }

    private void creditWithHooks() {
        shop.methods.run(() -> {
            credit();
            shop.context.publishEvent((Runnable) () -> events.add("listener"));
            TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
                @Override
                public void afterCommit() {
                    events.add("afterCommit " + shop.methods.read(account));
                }

                @Override
                public void afterCompletion(int status) {
                    events.add("status " + status);
                }
            });
        });
    }

    /** The application catches the call's exception, and tries to commit. */
    private void assertDoomed(String reason, Runnable call) throws Exception {
        String text = assertThrows(UnexpectedRollbackException.class,
                () -> pay(() -> assertThrows(RuntimeException.class, call::run))).getCause().getMessage();
        assertTrue(text.contains(reason), text);
        assertMoved(0);
    }

    private void callThrough(ClientHttpRequestInterceptor proxy, Runnable work) {
        bank.http.getInterceptors().add(proxy);
        try {
            bank.call("http", shop, work);
        } finally {
            bank.http.getInterceptors().remove(proxy);
        }
    }

    @ParameterizedTest
    @ValueSource(strings = {"http", "grpc"})
    void rowsAndHooksFollowTheCommit(String transport) throws Exception {
        pay(() -> {
            bank.call(transport, shop, this::creditWithHooks);
            assertEquals(1, shop.manager.activeTransactions());
            assertEquals(List.of(), events);
        });
        assertEquals(105, shopData.balance(account));
        Await.until("the hooks have run", () -> events.size() == 3);
        assertEquals(List.of("afterCommit 105", "listener", "status 0"), events);
        assertMoved(5);
    }

    @ParameterizedTest
    @ValueSource(strings = {"http", "grpc"})
    void theCallersRollbackSparesOnlyRequiresNew(String transport) throws Exception {
        int other = openAccount();
        assertThrows(ArithmeticException.class, () -> pay(() -> {
            bank.call(transport, shop, () -> {
                shop.methods.run(() -> shop.methods.runAlone(() -> shop.methods.add(other, 1)));
                creditWithHooks();
            });
            throw new ArithmeticException();
        }));
        assertTrue(shopData.isUnlocked(account));
        Await.until("the hooks have run", () -> events.contains("status 1"));
        assertEquals(List.of("status 1"), events);
        assertEquals(101, shopData.balance(other));
        assertMoved(0);
    }

    @ParameterizedTest
    @ValueSource(strings = {"http", "grpc"})
    void methodsAndDatabasesOfARequestShareTheTransaction(String transport) throws Exception {
        bank.methods.run(() -> bank.call(transport, shop, () -> {
            shop.methods.read(account);
            credit();
            credit();
            new JdbcTemplate(shop.context.getBean("bankDataSource", DataSource.class))
                    .update("UPDATE account SET balance = 90 WHERE id = ?", account);
        }));
        assertMoved(10);
    }

    /** A gRPC call has no open-in-view. */
    @Test
    void theEntitiesThatAMethodReturnsAreDetached() throws Exception {
        pay(() -> bank.call("grpc", shop, () -> {
            shop.methods.load(account).balance = 1;
            shop.methods.loadReadOnly(account).balance = 2;
            credit();
        }));
        assertMoved(5);
    }

    @ParameterizedTest
    @ValueSource(strings = {"http", "grpc"})
    void changesOutsideOfMethodsAreNotWrittenAsWithoutACaller(String transport) throws Exception {
        Runnable mask = () -> shop.methods.loadOutsideOfAMethod(account).balance = 1;
        Runnable creditAndMask = () -> {
            credit();
            shop.methods.load(account).balance = 2;
            mask.run();
        };
        bank.call(transport, shop, mask);
        bank.methods.run(() -> bank.call(transport, shop, mask));
        assertMoved(0);
        pay(() -> bank.call(transport, shop, creditAndMask));
        assertMoved(5);
    }

    /** As with Spring's JpaTransactionManager, although the method never calls the entity manager. */
    @Test
    void aMethodWritesItsChangeToAnEntityOfOpenInView() throws Exception {
        Runnable credit = () -> {
            Account loaded = shop.methods.loadOutsideOfAMethod(account);
            shop.methods.run(() -> loaded.balance += 5);
        };
        bank.call("http", shop, credit);
        assertEquals(105, shopData.balance(account));
        pay(() -> bank.call("http", shop, credit));
        bank.call("http", shop, () -> {
            Account loaded = shop.methods.loadOutsideOfAMethod(account);
            assertThrows(ArithmeticException.class, () -> shop.methods.run(() -> {
                loaded.balance = 0;
                shop.methods.runAlone(() -> shop.methods.read(account));
                throw new ArithmeticException();
            }));
        });
        bank.methods.add(account, -5);
        assertMoved(10);
    }

    @Test
    void anEntityManagerOfTheApplicationWritesInAMethod() throws Exception {
        pay(() -> bank.call("grpc", shop, () -> {
            try (var entities = shop.context.getBean(EntityManagerFactory.class).createEntityManager()) {
                shop.methods.run(() -> entities.find(Account.class, account).balance += 5);
            }
        }));
        assertMoved(5);
    }

    @ParameterizedTest
    @ValueSource(strings = {"http", "grpc"})
    void aCallWithoutATransactionCommitsByItself(String transport) throws Exception {
        bank.call(transport, shop, this::creditWithHooks);
        assertEquals(3, events.size());
        assertEquals(105, shopData.balance(account));
    }

    @ParameterizedTest
    @CsvSource({"http, the request failed with", "grpc, UNKNOWN"})
    void aFailureOfTheServiceDoomsTheCaller(String transport, String unhandled) throws Exception {
        Map<String, Runnable> failures = Map.of(
                unhandled, () -> Integer.parseInt("unhandled"),
                "marked it", () -> assertThrows(RuntimeException.class, () -> shop.methods.add(account, -500)),
                "for rollback", () -> assertThrows(InvalidIsolationLevelException.class,
                        () -> shop.methods.runSerializable(() -> { })),
                "tried to end", () -> assertThrows(SecurityException.class, shop.manager::commit));
        for (var failure : failures.entrySet()) {
            assertDoomed(failure.getKey(), () -> bank.call(transport, shop, () -> {
                credit();
                failure.getValue().run();
                events.add(failure.getKey());
            }));
            // The doomed reply hides a failed assertion in the service.
            assertEquals(!failure.getKey().equals(unhandled), events.contains(failure.getKey()));
        }
    }

    @Test
    void joiningNeedsTheStartersManager() {
        var application = new WebApplicationContextRunner().withPropertyValues("verdict.test-mode=true")
                .withConfiguration(AutoConfigurations.of(VerdictAutoConfiguration.class))
                .withBean(VerdictTransactionManager.class, () -> shop.manager, bean -> bean.setDestroyMethodName(""))
                .withBean(JtaTransactionManager.class, () -> new JtaTransactionManager(shop.manager, shop.manager));
        application.run(context ->
                assertThrows(IllegalStateException.class, context.getBean(VerdictGrpc.class)::serverInterceptor));
        application.withPropertyValues("verdict.join-http-calls=true").run(
                context -> assertTrue(context.getStartupFailure().getMessage().contains("needs the starter's")));
    }

    @Test
    void joiningWithJpaNeedsPlainCompatibility() {
        var application = new WebApplicationContextRunner()
                .withPropertyValues("verdict.test-mode=true", "verdict.compatibility=jta")
                .withConfiguration(AutoConfigurations.of(VerdictAutoConfiguration.class));
        application.run(context ->
                assertThrows(IllegalStateException.class, context.getBean(VerdictGrpc.class)::serverInterceptor));
        application.withPropertyValues("verdict.join-http-calls=true").run(
                context -> assertTrue(context.getStartupFailure().getMessage().contains("compatibility=plain")));
    }

    @Test
    void hibernateClosesItsSessionAfterTheCallersRollback() throws Exception {
        var sessions = shop.context.getBean(EntityManagerFactory.class).unwrap(SessionFactory.class).getStatistics();
        sessions.setStatisticsEnabled(true);
        bank.manager.begin();
        bank.call("grpc", shop, this::credit);
        bank.manager.rollback();
        Await.until("it has ended", () -> sessions.getTransactionCount() > 0 && sessions.getSessionCloseCount() > 0);
    }

    @Test
    void callsNestAndComeBack() throws Exception {
        int other = openAccount();
        pay(() -> bank.call("http", shop, () -> shop.call("grpc", bank, () -> {
            bank.methods.add(other, 1);
            bank.call("http", shop, this::credit);
        })));
        assertEquals(101, bankData.balance(other));
        assertMoved(5);
    }

    @Test
    void threadsThatResumeTheTransactionCallSideBySide() throws Exception {
        int other = openAccount();
        bank.manager.begin();
        var transaction = bank.manager.getTransaction();
        FutureTask<Object> beside = new FutureTask<>(() -> {
            bank.manager.resume(transaction);
            bank.call("grpc", shop, () -> shop.methods.add(other, 1));
            return bank.manager.suspend();
        });
        new Thread(beside).start();
        pay(() -> bank.call("http", shop, this::credit));
        beside.get();
        assertEquals(2, shopData.countPrepared());
        bank.manager.commit();
        assertEquals(101, shopData.balance(other));
        assertMoved(5);
    }

    @Test
    void aServiceWithoutThePropertyRefusesBeforeAnyWork() throws Exception {
        String[] settings = Stream.of(arguments("shop", "--server.port=0", "--spring.main.lazy-initialization=true"))
                .filter(each -> !each.contains("join-http-calls")).toArray(String[]::new);
        try (var context = SpringApplication.run(Service.class, settings)) {
            String url = context.getBean(Service.class).url() + "/credit/" + account;
            assertDoomed("set verdict.join-http-calls=true", () -> bank.http.postForLocation(url, null));
            bank.http.exchange(RequestEntity.post(url).header("verdict-xid", Xids.next().toString())
                    .header("verdict-branch", "1").build(), Void.class);
            assertEquals(105, shopData.balance(account));
        }
    }

    @Test
    void aReplyWithoutVotesWarnsOfCommittedWork() {
        ClientHttpRequestInterceptor dropVotes = (request, body, next) -> {
            var response = next.execute(request, body);
            response.getHeaders().remove("verdict-votes");
            return response;
        };
        Runnable fail = () -> {
            throw new ResponseStatusException(HttpStatus.NOT_FOUND);
        };
        for (Runnable call : List.<Runnable>of(() -> callThrough(dropVotes, () -> { }),
                () -> callThrough(dropVotes, fail), () -> bank.call("grpc", shop, fail))) {
            String text = assertThrows(RuntimeException.class, () -> pay(call)).getMessage();
            assertTrue(text.contains("its work may be committed"), text);
        }
    }

    private static void runMethod(Service service, boolean isReadOnly, int timeout, Runnable work) {
        var method = new TransactionTemplate(service.context.getBean(JtaTransactionManager.class));
        method.setReadOnly(isReadOnly);
        method.setTimeout(timeout);
        method.executeWithoutResult(status -> work.run());
    }

    @ParameterizedTest
    @CsvSource({"bank, false, in a read-only transaction", "bank, true, in a read-only transaction",
        "shop, false, in a READ ONLY transaction", "shop, true, a read-only method has changed rows"})
    void aReadOnlyMethodCannotWrite(String name, boolean followsWrite, String reason) throws Exception {
        Service service = name.equals("bank") ? bank : shop;
        Runnable write = () -> service.context.getBean(JdbcTemplate.class)
                .update("UPDATE account SET balance = balance + 1 WHERE id = ?", account);
        assertThrows(HttpStatusCodeException.class, () -> bank.methods.run(() -> bank.call("http", service, () -> {
            if (followsWrite) {
                write.run();
            }
            events.add(assertThrows(DataAccessException.class, () -> runMethod(service, true, -1, write))
                    .getMostSpecificCause().getMessage());
        })));
        assertTrue(events.toString().contains(reason), events.toString());
        assertMoved(0);
    }

    @ParameterizedTest
    @CsvSource(delimiter = '|', value = {"bank | DECLARE numbers CURSOR FOR SELECT 1 | MOVE numbers",
        "shop | SELECT 1 INTO @number | BEGIN NOT ATOMIC SELECT 2 INTO @number; END"})
    void aReadThatReportsRowsIsNoWrite(String name, String first, String second) throws Exception {
        Service service = name.equals("bank") ? bank : shop;
        JdbcTemplate jdbc = service.context.getBean(JdbcTemplate.class);
        bank.methods.run(() -> bank.call("http", service, () -> {
            jdbc.update("UPDATE account SET id = id WHERE id = ?", account);
            runMethod(service, true, -1, () -> {
                jdbc.execute(first);
                assertEquals(1, jdbc.update(second));
            });
        }));
        assertMoved(0);
    }

    @Test
    void aReadOnlyMethodSetsItsIsolationLevelInSql() throws Exception {
        JdbcTemplate jdbc = bank.context.getBean(JdbcTemplate.class);
        bank.methods.run(() -> bank.call("http", bank, () -> runMethod(bank, true, -1, () -> {
            jdbc.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ");
            events.add(jdbc.queryForObject("SHOW transaction_isolation", String.class));
            events.add(jdbc.queryForObject("SHOW transaction_read_only", String.class));
        })));
        assertEquals(List.of("repeatable read", "on"), List.copyOf(events));
    }

    @ParameterizedTest
    @ValueSource(strings = {"http", "grpc"})
    void readOnlyEndsWithItsMethod(String transport) throws Exception {
        Map<Service, Integer> steps = Map.of(bank, -1, shop, 1);
        bank.methods.run(() -> steps.forEach((service, step) -> bank.call(transport, service, () -> {
            for (int done = 0; done < 2; done++) {
                assertEquals(100 + done * step, service.methods.read(account));
                service.context.getBean(JdbcTemplate.class).update("UPDATE account SET id = id WHERE id = ?", account);
                service.methods.add(account, step);
            }
            assertEquals(100 + 2 * step, service.methods.read(account));
        })));
        assertMoved(2);
    }

    @Test
    void theNotifyOfAReadOnlyMethodWaitsForTheOutcome() throws Exception {
        DataSource source = bank.context.getBean(DataSource.class);
        JdbcTemplate jdbc = new JdbcTemplate(source);
        try (var listener = source.getConnection(); var statement = listener.createStatement()) {
            statement.execute("LISTEN news");
            for (boolean commits : List.of(false, true)) {
                bank.manager.begin();
                bank.call("http", bank, () -> {
                    runMethod(bank, true, -1, () -> jdbc.execute("NOTIFY news, '" + commits + "'"));
                    jdbc.execute("SELECT 1");
                });
                if (commits) {
                    bank.manager.commit();
                } else {
                    bank.manager.rollback();
                }
            }
            assertEquals("true", listener.unwrap(PGConnection.class).getNotifications(30_000)[0].getParameter());
            statement.execute("UNLISTEN news");
        }
    }

    @Test
    void aWriteThatOverridesReadOnlyIsNotDroppedSilently() throws Exception {
        JdbcTemplate jdbc = shop.context.getBean(JdbcTemplate.class);
        assertDoomed("may have written", () -> bank.call("http", shop, () -> {
            runMethod(shop, true, -1, () -> jdbc.execute((ConnectionCallback<Integer>) connection -> {
                connection.setReadOnly(false);
                return jdbc.update("UPDATE account SET balance = 0 WHERE id = ?", account);
            }));
            credit();
        }));
    }

    @Test
    void theTimeoutOfAMethodEndsItsWaitForALock() throws Exception {
        bank.manager.begin();
        bank.call("http", shop, this::credit);
        var holder = bank.manager.suspend();
        assertDoomed("a method timed out after 1000 ms", () -> {
            try {
                bank.call("http", shop, () -> runMethod(shop, false, 1, this::credit));
            } finally {
                assertDoesNotThrow(holder::rollback);
            }
        });
    }

    private void assertNeedsTheTransactionsThread(Runnable credit) throws Exception {
        pay(() -> {
            FutureTask<Void> beside = new FutureTask<>(credit, null);
            new Thread(beside).start();
            String text = assertThrows(ExecutionException.class, beside::get).getMessage();
            assertTrue(text.contains("has no transaction"), text);
            credit.run();
            assertEquals(1, shop.manager.activeTransactions());
        });
        assertMoved(5);
    }

    @Test
    void theHttpInterceptorRefusesAnotherThread() throws Exception {
        var usual = bank.http.getInterceptors().set(0, bank.context.getBean(VerdictHttp.class).interceptor());
        try {
            assertNeedsTheTransactionsThread(() -> bank.call("http", shop, this::credit));
        } finally {
            bank.http.getInterceptors().set(0, usual);
        }
    }

    @Test
    void theGrpcInterceptorRefusesAnotherThread() throws Exception {
        var channel = ManagedChannelBuilder.forTarget(bank.channelTo(shop).authority()).usePlaintext()
                .intercept(bank.context.getBean(VerdictGrpc.class).clientInterceptor()).build();
        try {
            assertNeedsTheTransactionsThread(() -> ClientCalls.blockingUnaryCall(channel, Service.RUN,
                    CallOptions.DEFAULT, StringValue.of(Service.register(this::credit))));
        } finally {
            channel.shutdownNow();
        }
    }

    @Test
    void anErrorStatusAloneLeavesTheDecisionToTheCaller() throws Exception {
        pay(() -> assertEquals(404, assertThrows(HttpStatusCodeException.class, () -> bank.call("http", shop, () -> {
            credit();
            throw new ResponseStatusException(HttpStatus.NOT_FOUND);
        })).getStatusCode().value()));
        assertMoved(5);
    }

    @Test
    void asynchronousRepliesStreamsAndRedirectsAreRefused() throws Exception {
        for (String path : List.of("asynchronous", "redirected")) {
            assertDoomed("cannot be " + path, () -> bank.http.postForLocation(shop.url() + "/" + path, null));
        }
        Channel channel = bank.channelTo(shop);
        assertDoomed("asynchronous",
                () -> ClientCalls.blockingUnaryCall(channel, Service.RUN, CallOptions.DEFAULT, StringValue.of("")));
        assertDoomed("a stream", () -> ClientCalls
                .blockingServerStreamingCall(channel, Service.STREAM, CallOptions.DEFAULT, StringValue.of("")).next());
    }

    @Test
    void theCallersTimeoutEndsTheServicesWaitForALock() throws Exception {
        bank.manager.begin();
        bank.call("http", shop, this::credit);
        var holder = bank.manager.suspend();
        try {
            bank.manager.setTransactionTimeout(1);
            bank.manager.begin();
            bank.manager.setTransactionTimeout(0);
            long since = System.nanoTime();
            assertThrows(RuntimeException.class, () -> bank.call("http", shop, this::credit));
            // MariaDB itself would end the wait after 50 seconds.
            assertTrue(System.nanoTime() - since < TimeUnit.SECONDS.toNanos(20));
            assertTrue(assertThrows(RollbackException.class, bank.manager::commit).getMessage().contains("timed out"));
        } finally {
            holder.rollback();
        }
        assertMoved(0);
    }

    @ParameterizedTest
    @CsvSource({"0, verdict-branch is not, false", "1, verdict-caller is missing, true"})
    void badHeadersAreRefused(String branch, String reason, boolean isAborted) throws Exception {
        UUID xid = Xids.next();
        var error = assertThrows(HttpStatusCodeException.class, () -> callThrough((request, body, next) -> {
            request.getHeaders().setAll(Map.of("verdict-xid", xid.toString(), "verdict-branch", branch));
            return next.execute(request, body);
        }, this::credit));
        assertEquals(400, error.getStatusCode().value());
        assertTrue(error.getMessage().contains(reason), error.getMessage());
        assertEquals(isAborted, client.status(xid).isAborted());
        assertMoved(0);
    }
}
