package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import jakarta.servlet.Filter;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import java.io.IOException;
import java.lang.System.Logger;
import java.util.function.Supplier;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.util.function.SingletonSupplier;

/** Rolls back a transaction that a request leaves open. The thread's next requests would join it, and never commit. */
final class LeftoverFilter implements Filter {
    private final Supplier<VerdictTransactionManager> manager;

    /** Filters are made before other beans, so the manager is looked up later. */
    LeftoverFilter(ObjectProvider<VerdictTransactionManager> provider) {
        manager = SingletonSupplier.of(provider::getObject);
    }

    @Override
    public void doFilter(ServletRequest request, ServletResponse response, FilterChain chain)
            throws ServletException, IOException {
        // A test may run its requests in its own transaction.
        boolean hadTransaction = manager.get().getTransaction() != null;
        try {
            chain.doFilter(request, response);
        } finally {
            if (!hadTransaction && manager.get().getTransaction() != null) {
                System.getLogger(LeftoverFilter.class.getName()).log(Logger.Level.ERROR,
                        "rolling back " + manager.get().getTransaction() + ", which a request has begun and not ended");
                manager.get().rollback();
            }
        }
    }
}
