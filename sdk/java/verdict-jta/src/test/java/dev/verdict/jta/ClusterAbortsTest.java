package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.servers.Await;
import dev.verdict.v1.Outcome;
import jakarta.transaction.RollbackException;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.Statement;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.Future;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** The cluster can abort a transaction with named branches: for an operator, or after timeouts.transaction. */
class ClusterAbortsTest extends ServersBase {
    /** Twice the cluster's timeouts.transaction, and a round of its search. */
    private static final long LONG_WORK_MS = 5000;

    private static void call(Callable<?> work) throws Exception {
        OutgoingCall call = OutgoingCall.begin(manager, "shop").orElseThrow();
        assertEquals("", call.end(manager.workers.submit(() -> {
            IncomingCall incoming = IncomingCall.join(manager, name -> List.of(call.headers().get(name)));
            work.call();
            return incoming.prepare();
        }).get()).orElse(""));
    }

    private static void awaitServices() throws InterruptedException {
        Await.until("the services have ended", () -> manager.activeTransactions() == 0);
    }

    private static void setStandby(String name) throws Exception {
        SERVERS.get("bank").sql("ALTER SYSTEM SET synchronous_standby_names = '" + name + "'");
        SERVERS.get("bank").sql("SELECT pg_reload_conf()");
    }

    private static void awaitWaitForStandby() throws InterruptedException {
        Await.until("a session waits for the standby", () -> !SERVERS.get("bank")
                .sql("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'").isEmpty());
    }

    /** A checkpointer learns of the setting later than the sessions do, and until then no commit waits. */
    private static void requireMissingStandby() throws Exception {
        setStandby("missing");
        Await.until("commits wait", () -> {
            try (Connection probe = DriverManager.getConnection(SERVERS.get("bank").jdbcUrl());
                    Statement write = probe.createStatement()) {
                write.setQueryTimeout(1);
                write.execute(addition(0));
                return write.getWarnings() != null;
            }
        });
    }

    @Test
    void cancelOfAnOnlyWriterThatWaitsForAStandbyUndoesItsWork() throws Exception {
        UUID xid;
        Future<?> commit;
        try {
            requireMissingStandby();
            xid = begin();
            add("bank", -10);
            POOLS.get("maria").getConnection().setReadOnly(true);
            sql("maria", "SELECT balance FROM account");
            JtaTransaction transaction = manager.current();
            manager.suspend();
            commit = manager.workers.submit(() -> assertThrows(RollbackException.class, transaction::commit));
            awaitWaitForStandby();
            Await.until("the cluster accepts the cancel", () -> {
                cluster.run("tx", "cancel", xid.toString());
                return client.get(xid).getOutcome() == Outcome.ABORTED;
            });
        } finally {
            setStandby("");
        }
        commit.get();
        Await.until("the branch has ended", () -> SERVERS.get("bank").countPrepared() == 0);
        assertBalance(100, "bank");
    }

    @ParameterizedTest
    @ValueSource(ints = {0, 30})
    void ownTimeoutOutlastsThatOfTheCluster(int seconds) throws Exception {
        manager.setTransactionTimeout(seconds);
        begin();
        for (String database : SERVERS.keySet()) {
            add(database, 1);
        }
        String name = sql("bank", "SELECT current_setting('application_name')");
        assertTrue(name.matches(".* v:.{24}:[1-6]\\d"), name);
        Thread.sleep(LONG_WORK_MS);
        manager.commit();
        assertBalance(101, "bank");
    }

    @Test
    void preparedBranchesOfServicesKeepTheTimeoutOfTheirCaller() throws Exception {
        begin();
        for (String database : SERVERS.keySet()) {
            call(() -> sql(database, addition(1)));
        }
        Thread.sleep(LONG_WORK_MS);
        manager.commit();
        awaitServices();
        for (String database : SERVERS.keySet()) {
            assertBalance(101, database);
        }
    }
}
