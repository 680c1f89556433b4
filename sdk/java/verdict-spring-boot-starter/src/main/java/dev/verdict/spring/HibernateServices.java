package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.Proxies;
import dev.verdict.spring.internal.tenants.SessionAnchor;
import dev.verdict.spring.internal.tenants.TenantConnection;
import dev.verdict.spring.internal.tenants.WrappedPool;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.function.UnaryOperator;
import org.hibernate.SessionEventListener;
import org.hibernate.boot.registry.StandardServiceInitiator;
import org.hibernate.boot.registry.StandardServiceRegistryBuilder;
import org.hibernate.cache.internal.NoCachingRegionFactory;
import org.hibernate.cache.internal.RegionFactoryInitiator;
import org.hibernate.engine.jdbc.connections.internal.ConnectionProviderInitiator;
import org.hibernate.engine.jdbc.connections.spi.ConnectionProvider;
import org.hibernate.engine.spi.SharedSessionContractImplementor;
import org.hibernate.resource.transaction.backend.jta.internal.JtaTransactionCoordinatorBuilderImpl;
import org.hibernate.resource.transaction.internal.TransactionCoordinatorBuilderInitiator;
import org.hibernate.resource.transaction.spi.TransactionCoordinator;
import org.hibernate.resource.transaction.spi.TransactionCoordinatorOwner;
import org.hibernate.service.Service;
import org.hibernate.service.spi.ServiceContributor;
import org.hibernate.service.spi.ServiceRegistryImplementor;

/** Shows the starter each session and cache region of a factory. Public only for Hibernate's service loader. */
public final class HibernateServices implements ServiceContributor {
    /** Factories without this setting are left alone. */
    static final String MANAGER = "dev.verdict.transaction_manager";
    /** Missing if the application has not chosen. */
    static final String DEFERS_CACHES = "dev.verdict.defer_caches";
    static final String EXPIRING_CACHES = "dev.verdict.expiring_caches";
    static final String WRAPPED_POOL = "dev.verdict.wrapped_pool";
    private static final String HANDLING_MODE = "hibernate.connection.handling_mode";

    /** For the service loader. */
    public HibernateServices() {
    }

    @Override
    public void contribute(StandardServiceRegistryBuilder registry) {
        if (!(registry.getSettings().get(MANAGER) instanceof VerdictTransactionManager manager)) {
            return;
        }
        // Spring makes the sessions of local transactions hold their connections.
        boolean wouldHold = String.valueOf(registry.getSettings().getOrDefault(HANDLING_MODE, "HOLD"))
                .toUpperCase(Locale.ROOT).endsWith("HOLD");
        registry.addInitiator(new Replacement<>(TransactionCoordinatorBuilderInitiator.INSTANCE,
                own -> own.getClass() == JtaTransactionCoordinatorBuilderImpl.class
                        ? new Builder(manager, wouldHold) : own));
        if (registry.getSettings().get(WRAPPED_POOL) instanceof WrappedPool pool) {
            registry.addInitiator(new Replacement<>(ConnectionProviderInitiator.INSTANCE,
                    own -> own == null ? null : proxy(pool, own)));
        }
        if (Boolean.TRUE.equals(registry.getSettings().get(DEFERS_CACHES))) {
            List<String> expiring = List.of((String[]) registry.getSettings().get(EXPIRING_CACHES));
            registry.addInitiator(new Replacement<>(RegionFactoryInitiator.INSTANCE,
                    own -> own instanceof NoCachingRegionFactory ? own : RegionsInCall.guard(own, manager, expiring)));
        }
    }

    private static ConnectionProvider proxy(WrappedPool pool, ConnectionProvider standard) {
        return Proxies.around(standard, "getConnection"::equals, call -> {
            SessionAnchor anchor = SessionAnchor.takeAcquiring();
            return anchor == null ? call.proceed() : TenantConnection.open(pool, anchor, anchor);
        });
    }

    @SuppressWarnings("serial") // Hibernate does not serialize a session's listeners.
    private record Listener(SessionAnchor anchor) implements SessionEventListener {
        @Override
        public void jdbcConnectionAcquisitionStart() {
            anchor.startAcquiring();
        }

        @Override
        public void jdbcConnectionAcquisitionEnd() {
            SessionAnchor.takeAcquiring();
        }
    }

    private record Replacement<S extends Service>(StandardServiceInitiator<S> standard, UnaryOperator<S> replace)
            implements StandardServiceInitiator<S> {
        @Override
        public Class<S> getServiceInitiated() {
            return standard.getServiceInitiated();
        }

        @Override
        public S initiateService(Map<String, Object> settings, ServiceRegistryImplementor services) {
            return replace.apply(standard.initiateService(settings, services));
        }
    }

    @SuppressWarnings("serial") // Hibernate does not serialize services.
    private static final class Builder extends JtaTransactionCoordinatorBuilderImpl {
        private final VerdictTransactionManager manager;
        private final boolean wouldHold;

        Builder(VerdictTransactionManager manager, boolean wouldHold) {
            this.manager = manager;
            this.wouldHold = wouldHold;
        }

        @Override
        public TransactionCoordinator buildTransactionCoordinator(TransactionCoordinatorOwner owner, Options options) {
            if (!(options instanceof SharedSessionContractImplementor session)) {
                return super.buildTransactionCoordinator(owner, options);
            }
            SessionAnchor anchor = new SessionAnchor(manager, wouldHold);
            session.getEventListenerManager().addListener(new Listener(anchor));
            return new SessionCoordinator(this, owner, options, session, manager, anchor);
        }
    }
}
