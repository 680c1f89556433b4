package dev.verdict.acceptance;

import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import jakarta.transaction.RollbackException;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;

/** A class of its own, so that no JVM starts while its short limit runs. */
@ExtendWith(Servers.Resolver.class)
class HungThreadTest {
    private static final int TIMEOUT_SECONDS = 5;

    @Test
    void locksAreFreeTwoSecondsAfterTheTimeout(Servers servers) throws Exception {
        try (Application application = new Application(servers.settings("hung"))) {
            // The first transfer of a JVM could take longer than the timeout.
            Transfer first = Transfer.begin(servers, application);
            application.manager.commit();
            first.assertEnds(true);

            application.manager.setTransactionTimeout(TIMEOUT_SECONDS);
            long by = System.nanoTime() + TimeUnit.SECONDS.toNanos(TIMEOUT_SECONDS + 2);
            Transfer hung = Transfer.begin(servers, application);
            assertFalse(servers.bank.isUnlocked(hung.account()) || servers.shop.isUnlocked(hung.account()));
            TimeUnit.NANOSECONDS.sleep(by - System.nanoTime());
            assertTrue(hung.isUnlocked());
            assertThrows(RollbackException.class, application.manager::commit);
            hung.assertEnds(false);
        }
    }
}
