package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.spring.VerdictFeign;
import dev.verdict.testing.TestCluster;
import feign.Capability;
import feign.Client;
import feign.DefaultClient;
import feign.Feign;
import feign.FeignException;
import feign.Param;
import feign.Request;
import feign.RequestLine;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.UnexpectedRollbackException;

class FeignTest extends ServicesBase {
    interface Shop {
        @RequestLine("POST /credit/{account}")
        void credit(@Param("account") int account);
    }

    private static Shop connect(Capability capability) {
        return Feign.builder().addCapability(capability).target(Shop.class, shop.url());
    }

    @Test
    void aCallEndsWithItsCaller() throws Exception {
        Shop remote = connect(VerdictFeign.capability(bank.manager));
        Runnable transfer = () -> {
            bank.methods.add(account, -5);
            remote.credit(account);
        };
        assertThrows(ArithmeticException.class, () -> bank.methods.run(() -> {
            transfer.run();
            throw new ArithmeticException();
        }));
        assertThrows(UnexpectedRollbackException.class, () -> bank.methods.run(() -> {
            transfer.run();
            assertEquals(500, assertThrows(FeignException.class, () -> remote.credit(-1)).status());
        }));
        assertMoved(0);
        bank.methods.run(transfer);
        assertMoved(5);
    }

    /** The first attempts go to a port without a server. */
    private static Shop connectAfterRefusals(int refusals) {
        String closed = "http://127.0.0.1:" + TestCluster.freePort();
        AtomicInteger attempts = new AtomicInteger();
        Client plain = new DefaultClient(null, null);
        Client client = (request, options) -> plain.execute(attempts.incrementAndGet() > refusals ? request
                : Request.create(request.httpMethod(), closed, request.headers(), request.body(), request.charset(),
                        request.requestTemplate()), options);
        return Feign.builder().client(client).addCapability(VerdictFeign.capability(bank.manager))
                .target(Shop.class, shop.url());
    }

    @Test
    void aRefusedConnectionPreventsTheCommitOnlyUntilARetryGetsThrough() throws Exception {
        Exception error = assertThrows(UnexpectedRollbackException.class, () -> bank.methods.run(() -> {
            bank.methods.add(account, -5);
            assertThrows(FeignException.class, () -> connectAfterRefusals(Integer.MAX_VALUE).credit(account));
        }));
        String text = error.getCause().getMessage();
        assertTrue(text.contains("could not connect") && !text.contains("may be committed"), text);
        bank.methods.run(() -> {
            bank.methods.add(account, -5);
            connectAfterRefusals(2).credit(account);
        });
        assertMoved(5);
    }

    @Test
    void onlyTheOptionalFormCallsWithoutATransaction() throws Exception {
        try (Warnings warnings = new Warnings()) {
            assertThrows(IllegalTransactionStateException.class,
                    () -> connect(VerdictFeign.capability(bank.manager)).credit(account));
            warnings.assertHas("in a thread without a transaction");
        }
        connect(VerdictFeign.optionalCapability(bank.manager)).credit(account);
        assertEquals(105, shopData.balance(account));
    }
}
