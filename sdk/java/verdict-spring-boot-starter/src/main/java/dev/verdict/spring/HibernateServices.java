package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import java.util.Map;
import org.hibernate.boot.registry.StandardServiceInitiator;
import org.hibernate.boot.registry.StandardServiceRegistryBuilder;
import org.hibernate.engine.spi.SharedSessionContractImplementor;
import org.hibernate.resource.transaction.backend.jta.internal.JtaTransactionCoordinatorBuilderImpl;
import org.hibernate.resource.transaction.internal.TransactionCoordinatorBuilderInitiator;
import org.hibernate.resource.transaction.spi.TransactionCoordinator;
import org.hibernate.resource.transaction.spi.TransactionCoordinatorBuilder;
import org.hibernate.resource.transaction.spi.TransactionCoordinatorOwner;
import org.hibernate.service.spi.ServiceContributor;
import org.hibernate.service.spi.ServiceRegistryImplementor;

/** Shows the starter each session of a factory, however it is opened. Public only for Hibernate's service loader. */
public final class HibernateServices implements ServiceContributor {
    /** Factories without it are left alone. */
    static final String SETTING = "dev.verdict.transaction_manager";

    /** For the service loader. */
    public HibernateServices() {
    }

    @Override
    public void contribute(StandardServiceRegistryBuilder registry) {
        if (registry.getSettings().get(SETTING) instanceof VerdictTransactionManager manager) {
            registry.addInitiator(new Initiator(manager));
        }
    }

    private record Initiator(VerdictTransactionManager manager)
            implements StandardServiceInitiator<TransactionCoordinatorBuilder> {
        @Override
        public Class<TransactionCoordinatorBuilder> getServiceInitiated() {
            return TransactionCoordinatorBuilder.class;
        }

        @Override
        public TransactionCoordinatorBuilder initiateService(
                Map<String, Object> settings, ServiceRegistryImplementor services) {
            var builder = TransactionCoordinatorBuilderInitiator.INSTANCE.initiateService(settings, services);
            return builder.getClass() == JtaTransactionCoordinatorBuilderImpl.class ? new Builder(manager) : builder;
        }
    }

    @SuppressWarnings("serial") // Hibernate does not serialize services.
    private static final class Builder extends JtaTransactionCoordinatorBuilderImpl {
        private final VerdictTransactionManager manager;

        Builder(VerdictTransactionManager manager) {
            this.manager = manager;
        }

        @Override
        public TransactionCoordinator buildTransactionCoordinator(TransactionCoordinatorOwner owner, Options options) {
            return options instanceof SharedSessionContractImplementor session
                    ? new SessionCoordinator(this, owner, options.shouldAutoJoinTransaction(), session, manager)
                    : super.buildTransactionCoordinator(owner, options);
        }
    }
}
