package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.Event;
import dev.verdict.Inbox;
import dev.verdict.Refusal;
import dev.verdict.testing.TestCluster;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.util.Map;
import java.util.UUID;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.dao.DataAccessException;
import org.springframework.jdbc.core.JdbcTemplate;

class InboxTest extends ServicesBase {
    private final JdbcTemplate own = shop.context.getBean(JdbcTemplate.class);
    private final JdbcTemplate other = new JdbcTemplate(shop.context.getBean("bankDataSource", DataSource.class));

    private void refuseAfter(String sqlAtBank) {
        Event event = Event.read(Map.of("verdict-id", UUID.randomUUID(), "verdict-topic", "paid", "verdict-key", "7",
                "verdict-time", 1, "verdict-source", "shop", "verdict-position", 1), null);
        shop.methods.run(() -> assertEquals(Inbox.Applied.PARKED, own.execute((Connection db) ->
                new Inbox("points").apply(db, event, Inbox.Order.ANY, (same, due) -> {
                    own.update("UPDATE account SET balance = 0 WHERE id = ?", account);
                    other.execute(sqlAtBank);
                    throw new Refusal("no", "NO");
                }))));
    }

    @Test
    void aRefusalLeavesNoWorkInAnotherDatabase(@TempDir Path folder) throws Exception {
        Files.writeString(folder.resolve("dsn"), shopData.dsn());
        Files.writeString(folder.resolve("relay.toml"), "[database]\nkind = 'mariadb'\ndsn_file = 'dsn'\n");
        assertEquals(0, new ProcessBuilder(TestCluster.binary(), "outbox", "init", "--config",
                folder.resolve("relay.toml").toString()).start().waitFor());
        refuseAfter("SELECT 1");
        var error = assertThrows(DataAccessException.class,
                () -> refuseAfter("UPDATE account SET balance = 0 WHERE id = " + account));
        assertTrue(error.getCause().getMessage().contains("another resource"), error::toString);
        assertMoved(0);
    }
}
