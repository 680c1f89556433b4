package dev.verdict.clinic.services;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import dev.verdict.spring.VerdictFeign;
import feign.Capability;
import feign.Feign;
import feign.FeignException;
import feign.Param;
import feign.RequestLine;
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

    @Test
    void onlyTheOptionalFormCallsWithoutATransaction() throws Exception {
        try (Warnings warnings = new Warnings()) {
            assertThrows(IllegalTransactionStateException.class,
                    () -> connect(VerdictFeign.capability(bank.manager)).credit(account));
            warnings.assertHas("disable-thread-pool");
        }
        connect(VerdictFeign.optionalCapability(bank.manager)).credit(account);
        assertEquals(105, shopData.balance(account));
    }
}
