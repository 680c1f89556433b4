package dev.verdict.spring.internal.db;

import dev.verdict.spring.internal.SpringInternals;
import java.util.Optional;
import javax.sql.DataSource;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** The keys by which routing data sources choose a database. Loaded only if spring-jdbc is present. */
public final class RoutingKeys {
    private RoutingKeys() {
    }

    public static Optional<DataSource> findRouter(DataSource source) {
        return source instanceof DelegatingDataSource wrapper ? findRouter(wrapper.getTargetDataSource())
                : Optional.ofNullable(source).filter(AbstractRoutingDataSource.class::isInstance);
    }

    /** That for a write by this thread, because many routers send reads to any replica. Some throw if it has none. */
    public static Optional<Object> current(DataSource router) {
        boolean isReadOnly = TransactionSynchronizationManager.isCurrentTransactionReadOnly();
        boolean isActive = TransactionSynchronizationManager.isActualTransactionActive();
        TransactionSynchronizationManager.setCurrentTransactionReadOnly(false);
        TransactionSynchronizationManager.setActualTransactionActive(true);
        try {
            return Optional.ofNullable(SpringInternals.readLookupKey(router));
        } catch (RuntimeException none) {
            return Optional.empty();
        } finally {
            TransactionSynchronizationManager.setCurrentTransactionReadOnly(isReadOnly);
            TransactionSynchronizationManager.setActualTransactionActive(isActive);
        }
    }
}
