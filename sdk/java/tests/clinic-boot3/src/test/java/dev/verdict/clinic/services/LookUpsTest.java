package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.servers.Await;
import jakarta.transaction.RollbackException;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.http.HttpStatus;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.UnexpectedRollbackException;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.web.client.HttpStatusCodeException;
import org.springframework.web.server.ResponseStatusException;

/** Calls that only read, and the errors that services answer with. */
class LookUpsTest extends ServicesBase {
    private final List<String> events = new CopyOnWriteArrayList<>();

    private static void readOnly(Service service, Runnable work) {
        var method = new TransactionTemplate(service.context.getBean(PlatformTransactionManager.class));
        method.setReadOnly(true);
        method.executeWithoutResult(status -> work.run());
    }

    private static void query(Service service, String sql) {
        bank.call("http", service, () -> service.context.getBean(JdbcTemplate.class).queryForList(sql));
    }

    private void transfer() {
        bank.methods.add(account, -5);
        bank.call("http", shop, () -> shop.methods.add(account, 5));
    }

    @Test
    void theyOutnumberThePool() throws Exception {
        bank.methods.run(() -> {
            for (Service service : List.of(bank, shop)) {
                for (int call = 0; call < 11; call++) {
                    bank.call("http", service, () -> assertEquals(100, service.methods.read(account)));
                    query(service, "SELECT count(*) FROM account WHERE id IN (1, 2)");
                }
            }
            transfer();
        });
        assertMoved(5);
    }

    @Test
    void theLocksAndWritesOfQueriesWaitForTheOutcome() throws Exception {
        int other = openAccount();
        shopData.sql("CREATE FUNCTION drain() RETURNS int BEGIN UPDATE account SET balance = 0 WHERE id = " + account
                + "; RETURN 0; END");
        bank.manager.begin();
        try {
            query(shop, "SELECT drain()");
            query(shop, "SELECT id FROM account WHERE id = " + other + " FOR UPDATE");
            query(bank, "SELECT pg_advisory_xact_lock(7)");
            assertFalse(shopData.isUnlocked(other));
            assertEquals(List.of("f"), bankData.sql("SELECT pg_try_advisory_xact_lock(7)"));
        } finally {
            bank.manager.rollback();
        }
        assertMoved(0);
    }

    @ParameterizedTest
    @ValueSource(strings = {"http", "grpc"})
    void aFailedReadOnlyMethodDoomsNothing(String transport) throws Exception {
        Runnable find = () -> readOnly(shop, () -> {
            shop.methods.loadReadOnly(account).balance = 0;
            TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
                @Override
                public void afterCompletion(int status) {
                    events.add(status == STATUS_ROLLED_BACK ? "rolled back" : "committed");
                }
            });
            readOnly(shop, () -> {
                throw new ResponseStatusException(HttpStatus.NOT_FOUND);
            });
        });
        bank.methods.run(() -> {
            assertEquals(HttpStatus.NOT_FOUND,
                    assertThrows(HttpStatusCodeException.class, () -> bank.call("http", shop, find)).getStatusCode());
            bank.methods.add(account, -5);
            bank.call(transport, shop, () -> {
                shop.methods.add(account, 2);
                assertThrows(ResponseStatusException.class, find::run);
                shop.methods.add(account, 3);
            });
        });
        assertMoved(5);
        Await.until("the callbacks have run", () -> events.size() == 2);
        assertEquals(List.of("rolled back", "rolled back"), events);
    }

    @Test
    void oneThatHasWrittenThroughAServiceRollsAllBack() throws Exception {
        assertThrows(UnexpectedRollbackException.class, () -> bank.methods.run(() ->
                assertThrows(HttpStatusCodeException.class, () -> bank.call("http", bank, () -> readOnly(bank, () -> {
                    bank.call("http", shop, () -> shop.methods.add(account, 5));
                    throw new ResponseStatusException(HttpStatus.NOT_FOUND);
                })))));
        assertMoved(0);
    }

    @Test
    void theBodyOfAHandledErrorSurvivesTheRollback() throws Exception {
        var error = assertThrows(HttpStatusCodeException.class, () -> bank.methods.run(() -> bank.call("http", shop,
                () -> assertThrows(ArithmeticException.class, () -> shop.methods.run(() -> {
                    shop.methods.add(account, 5);
                    throw new ArithmeticException();
                })))));
        assertEquals("409 done", error.getStatusCode().value() + " " + error.getResponseBodyAsString());
        assertMoved(0);
    }

    @Test
    void aSecondCallAfterAWriteIsWarnedOfAndFailsAsADeadlock() throws Exception {
        // Other tests have used up the warning about the usual address.
        String url = shop.url().replace("127.0.0.1", "localhost") + "/credit/" + account;
        shop.methods.read(account);
        bank.manager.begin();
        try (Warnings warnings = new Warnings()) {
            bank.http.postForLocation(url, null);
            assertThrows(RuntimeException.class, () -> bank.http.postForLocation(url, null));
            String text = assertThrows(RollbackException.class, bank.manager::commit).getMessage();
            assertTrue(text.contains("in shop for its own other branch"), text);
            warnings.assertHas("does not see those writes");
        }
        assertMoved(0);
    }
}
