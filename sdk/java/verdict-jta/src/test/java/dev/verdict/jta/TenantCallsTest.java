package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.Tls;
import dev.verdict.Verdict;
import dev.verdict.testing.TestCluster;
import jakarta.transaction.RollbackException;
import jakarta.transaction.Status;
import jakarta.transaction.Synchronization;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import javax.transaction.xa.XAResource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Calls between services on a node with TLS and tenants. Each service has its own certificate and resource. */
@Timeout(120)
class TenantCallsTest {
    private static final Deque<AutoCloseable> OPEN = new ArrayDeque<>();
    private static TestCluster cluster;
    private static Service bank;
    private static Service shop;
    private static Service stranger;

    private record Service(VerdictTransactionManager manager, Scripted data, XAResource resource) {
    }

    @BeforeAll
    static void start() throws IOException {
        cluster = TestCluster.startWithTls(1,
                "resources = { bank = 'xa:bank', shop = 'xa:shop', stranger = 'xa:stranger' }");
        OPEN.push(cluster);
        Path tenants = Files.writeString(cluster.folder().resolve("tenants.toml"), """
                tenants.ours = { clients = ["bank", "shop"], resources = ["bank", "shop"] }
                tenants.theirs = { clients = ["stranger"], resources = ["stranger"] }""");
        cluster.run("apply", "-f", tenants.toString(), "--yes", "--node", cluster.nodes().get(0));
        bank = startService("bank");
        shop = startService("shop");
        stranger = startService("stranger");
    }

    private static Service startService(String name) {
        Path files = cluster.folder();
        cluster.run("certs", "create", "client", name, "--folder", files.toString());
        Tls tls = new Tls(files.resolve("ca.pem"), files.resolve(name + ".pem"), files.resolve(name + ".key"),
                TestCluster.SERVER_NAME);
        Verdict client = Verdict.builder().ignoreEnvironment().nodes(cluster.nodes()).tls(tls).build();
        OPEN.push(client);
        VerdictTransactionManager manager = VerdictTransactionManager.builder(client).build();
        OPEN.push(manager);
        Scripted data = new Scripted();
        return new Service(manager, data, manager
                .register(name, name, () -> new RecoveryConnection(data.secondConnection(), () -> { })).wrap(data));
    }

    @AfterAll
    static void stop() throws Exception {
        for (AutoCloseable each : OPEN) {
            each.close();
        }
    }

    /** Begins a transaction at the bank, and calls the service. The result is the last status there. */
    private static CompletableFuture<Integer> call(Service service, boolean writes) throws Exception {
        CompletableFuture<Integer> end = new CompletableFuture<>();
        bank.manager.begin();
        bank.manager.getTransaction().enlistResource(bank.resource);
        OutgoingCall call = OutgoingCall.begin(bank.manager, "service").orElseThrow();
        IncomingCall incoming = IncomingCall.join(service.manager, name -> List.of(call.headers().get(name)));
        service.manager.getTransaction().registerSynchronization(new Synchronization() {
            @Override
            public void beforeCompletion() {
            }

            @Override
            public void afterCompletion(int status) {
                end.complete(status);
            }
        });
        if (writes) {
            service.manager.getTransaction().enlistResource(service.resource);
        }
        call.end(incoming.prepare());
        return end;
    }

    @ParameterizedTest
    @ValueSource(booleans = {true, false})
    void aServiceOfTheSameTenantFollowsItsCaller(boolean writes) throws Exception {
        CompletableFuture<Integer> end = call(shop, writes);
        bank.manager.commit();
        assertEquals(Status.STATUS_COMMITTED, end.get(20, TimeUnit.SECONDS));
        end = call(shop, writes);
        bank.manager.rollback();
        assertEquals(Status.STATUS_ROLLEDBACK, end.get(20, TimeUnit.SECONDS));
        assertEquals(Map.of(), shop.data.prepared);
    }

    @Test
    void aResourceOfAnotherTenantRollsAllBack() throws Exception {
        CompletableFuture<Integer> end = call(stranger, true);
        String text = assertThrows(RollbackException.class, bank.manager::commit).getMessage();
        assertTrue(text.contains("stranger"), text);
        assertEquals(Status.STATUS_ROLLEDBACK, end.get(20, TimeUnit.SECONDS));
        assertEquals(Map.of(), stranger.data.prepared);
        assertEquals(Map.of(), bank.data.prepared);
    }
}
