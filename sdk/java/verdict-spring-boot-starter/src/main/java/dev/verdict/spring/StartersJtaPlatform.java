package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import jakarta.transaction.TransactionManager;
import jakarta.transaction.UserTransaction;
import org.hibernate.engine.transaction.jta.platform.internal.AbstractJtaPlatform;

/** For the factories that Spring Boot does not configure. Its own class for this moves between versions. */
final class StartersJtaPlatform extends AbstractJtaPlatform {
    private static final long serialVersionUID = 1L;

    private final transient VerdictTransactionManager manager;

    StartersJtaPlatform(VerdictTransactionManager manager) {
        this.manager = manager;
    }

    @Override
    protected TransactionManager locateTransactionManager() {
        return manager;
    }

    @Override
    protected UserTransaction locateUserTransaction() {
        return manager;
    }
}
