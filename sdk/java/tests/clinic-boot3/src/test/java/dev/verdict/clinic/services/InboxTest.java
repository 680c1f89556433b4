package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.Event;
import dev.verdict.Inbox;
import dev.verdict.Refusal;
import dev.verdict.testing.TestCluster;
import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.util.Map;
import java.util.UUID;
import javax.sql.DataSource;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.dao.DataAccessException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.orm.jpa.SharedEntityManagerCreator;

class InboxTest extends ServicesBase {
    private final JdbcTemplate own = shop.context.getBean(JdbcTemplate.class);
    private final JdbcTemplate other = new JdbcTemplate(shop.context.getBean("bankDataSource", DataSource.class));
    private final EntityManager entities =
            SharedEntityManagerCreator.createSharedEntityManager(shop.context.getBean(EntityManagerFactory.class));

    @BeforeAll
    static void createTables(@TempDir Path folder) throws Exception {
        Files.writeString(folder.resolve("dsn"), shopData.dsn());
        Files.writeString(folder.resolve("relay.toml"), "[database]\nkind = 'mariadb'\ndsn_file = 'dsn'\n");
        assertEquals(0, new ProcessBuilder(TestCluster.binary(), "outbox", "init", "--config",
                folder.resolve("relay.toml").toString()).start().waitFor());
    }

    /** Within a transaction. */
    private void refuseAfter(Runnable work) {
        Event event = Event.read(Map.of("verdict-id", UUID.randomUUID(), "verdict-topic", "paid", "verdict-key", "7",
                "verdict-time", 1, "verdict-source", "shop", "verdict-position", 1), null);
        assertEquals(Inbox.Applied.PARKED, own.execute((Connection db) ->
                new Inbox("points").apply(db, event, Inbox.Order.ANY, (same, due) -> {
                    work.run();
                    throw new Refusal("no", "NO");
                })));
    }

    private void refuseAfter(String sqlAtBank) {
        shop.methods.run(() -> refuseAfter(() -> {
            own.update("UPDATE account SET balance = 0 WHERE id = ?", account);
            other.execute(sqlAtBank);
        }));
    }

    @Test
    void aRefusalLeavesNoChangeOfAnEntity() throws Exception {
        var error = assertThrows(DataAccessException.class, () -> shop.methods.run(
                () -> refuseAfter(() -> entities.find(Account.class, account).balance = 0)));
        assertTrue(error.getCause().getMessage().contains("changed entities"), error::toString);
        assertMoved(0);
    }

    @Test
    void aRefusalKeepsEarlierChangesOfEntities() {
        shop.methods.run(() -> {
            entities.find(Account.class, account).balance = 7;
            refuseAfter(entities::flush);
        });
        assertEquals(7, own.queryForObject("SELECT balance FROM account WHERE id = ?", Integer.class, account));
    }

    @Test
    void aRefusalLeavesNoWorkInAnotherDatabase() throws Exception {
        refuseAfter("SELECT 1");
        var error = assertThrows(DataAccessException.class,
                () -> refuseAfter("UPDATE account SET balance = 0 WHERE id = " + account));
        assertTrue(error.getCause().getMessage().contains("another resource"), error::toString);
        assertMoved(0);
    }
}
