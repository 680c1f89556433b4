package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.sql.Connection;
import java.sql.DriverManager;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.dao.PessimisticLockingFailureException;
import org.springframework.jdbc.core.JdbcTemplate;

/** Which failures of a called service its caller repeats. */
class ConflictsTest extends ServicesBase {
    private void pay(String transport, Runnable inShop) {
        bank.methods.run(() -> {
            bank.methods.add(account, -5);
            bank.call(transport, shop, () -> shop.methods.run(inShop));
        });
    }

    @ParameterizedTest
    @ValueSource(strings = {"http", "grpc"})
    void aConflictInTheServiceIsOneForItsCaller(String transport) throws Exception {
        String lock = "SELECT 1 FROM account WHERE id = " + account + " FOR UPDATE NOWAIT";
        List<RuntimeException> errors = new ArrayList<>();
        try (Connection rival = DriverManager.getConnection(shopData.jdbcUrl())) {
            rival.setAutoCommit(false);
            rival.createStatement().execute(lock);
            bank.manager.retryingWithoutResult(() -> {
                try {
                    pay(transport, () -> {
                        new JdbcTemplate(shop.context.getBean(DataSource.class)).execute(lock);
                        shop.methods.add(account, 5);
                    });
                } catch (RuntimeException error) {
                    errors.add(error);
                    rival.rollback();
                    throw error;
                }
            });
        }
        assertEquals(1, errors.size());
        assertInstanceOf(PessimisticLockingFailureException.class,
                transport.equals("http") ? errors.get(0) : errors.get(0).getCause());
        assertMoved(5);
    }

    @ParameterizedTest
    @ValueSource(strings = {"another error", "its own other branch"})
    void whatNoRetryCuresRunsOnce(String failure) throws Exception {
        AtomicInteger attempts = new AtomicInteger();
        assertThrows(RuntimeException.class, () -> bank.manager.retryingWithoutResult(() -> bank.methods.run(() -> {
            attempts.incrementAndGet();
            bank.call("http", shop, () -> shop.methods.add(account, failure.equals("another error") ? -1000 : 1));
            bank.call("http", shop, () -> shop.methods.add(account, 1));
        })));
        assertEquals(1, attempts.get());
        assertMoved(0);
    }
}
