package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.JpaFactories;
import dev.verdict.spring.internal.SpringInternals;
import dev.verdict.spring.internal.tenants.WrappedPool;
import jakarta.persistence.EntityManager;
import java.util.Map;
import java.util.Properties;
import java.util.function.Consumer;
import java.util.function.Supplier;
import javax.sql.DataSource;
import org.hibernate.engine.spi.SessionImplementor;
import org.hibernate.internal.SessionFactoryImpl;
import org.hibernate.jpa.HibernatePersistenceProvider;
import org.springframework.beans.factory.FactoryBean;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.orm.jpa.AbstractEntityManagerFactoryBean;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;
import org.springframework.util.function.SingletonSupplier;

/** Connects each entity manager factory, and each entity manager that it makes, to the starter. */
final class HibernateSetup implements BeanPostProcessor {
    /** Of LocalSessionFactoryBean, which Spring 7 has moved. */
    private static final String NATIVE_SETTINGS = "getHibernateProperties";

    private final ListableBeanFactory beans;
    private final Supplier<VerdictTransactionManager> manager;

    HibernateSetup(ListableBeanFactory beans) {
        this.beans = beans;
        manager = SingletonSupplier.of(() -> beans.getBean(VerdictTransactionManager.class));
    }

    @Override
    public Object postProcessBeforeInitialization(Object bean, String name) {
        if (bean instanceof AbstractEntityManagerFactoryBean factory) {
            HibernateProbe.run();
            setUp(factory);
            setUpSessions(factory.getJpaPropertyMap());
        } else if (bean instanceof FactoryBean<?> && ClassUtils.hasMethod(bean.getClass(), NATIVE_SETTINGS)
                && ReflectionUtils.invokeMethod(ClassUtils.getMethod(bean.getClass(), NATIVE_SETTINGS), bean)
                        instanceof Properties settings) {
            HibernateProbe.run();
            setUpSessions(settings);
        }
        return bean;
    }

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (bean instanceof SessionFactoryImpl && beans.getBean(VerdictProperties.class).isPlain()
                && Tenants.haveOwnConnections(bean)) {
            throw new IllegalStateException("the session factory " + name + " has a schema or a database for each "
                    + "tenant, which verdict.compatibility=plain supports only with JPA: declare a "
                    + "LocalContainerEntityManagerFactoryBean, which also makes a SessionFactory");
        }
        return bean;
    }

    /** A factory that the application declares is for local transactions, unless it says otherwise. */
    private void setUpJta(LocalContainerEntityManagerFactoryBean factory, VerdictProperties properties) {
        Map<String, Object> settings = factory.getJpaPropertyMap();
        settings.putIfAbsent("hibernate.transaction.jta.platform", new StartersJtaPlatform(manager.get()));
        DataSource source = factory.getDataSource();
        boolean isHibernates = factory.getJpaVendorAdapter() instanceof HibernateJpaVendorAdapter
                || factory.getPersistenceProvider() instanceof HibernatePersistenceProvider;
        if (isHibernates && source != null && DataSources.isVerdicts(source)
                && properties.localTransactionManagers().isEmpty()) {
            factory.setJtaDataSource(source);
        }
        if (source != null && DataSources.isVerdicts(source)) {
            // The pool's connections have auto-commit, so a local transaction would commit each statement.
            settings.put("hibernate.connection.provider_disables_autocommit", "false");
        }
        if (properties.isPlain() && source != null) {
            settings.put(HibernateServices.WRAPPED_POOL,
                    new WrappedPool(source, manager.get(), beans.getBean(JpaFactories.class)));
        }
    }

    @SuppressWarnings("unchecked")
    private void setUp(AbstractEntityManagerFactoryBean factory) {
        VerdictProperties properties = beans.getBean(VerdictProperties.class);
        boolean isPlain = properties.isPlain();
        if (factory instanceof LocalContainerEntityManagerFactoryBean container) {
            setUpJta(container, properties);
        }
        JpaFactories factories = beans.getBean(JpaFactories.class);
        factories.add(factory::getObject);
        if (isPlain) {
            MapperProvider.replaceMapper(factory);
        }
        boolean hasProvider = factory.getJpaPropertyMap().computeIfPresent(TenantProvider.SETTING,
                (key, own) -> new TenantProvider(own, factory, manager.get(), isPlain, factories).proxy()) != null;

        var own = (Consumer<EntityManager>) SpringInternals.readInitializer(factory);
        Consumer<EntityManager> added = entities -> {
            SuspendedRequest.checkNewEntityManager(factory.getObject(), entities::close);
            if (!(entities instanceof SessionImplementor session) || !Sessions.isForJta(session.getFactory())) {
                return;
            }
            if (isPlain && !hasProvider && session.getFactory().getSessionFactoryOptions().isMultiTenancyEnabled()) {
                session.close();
                throw new IllegalStateException("set " + TenantProvider.SETTING + " in spring.jpa.properties or in a "
                        + "HibernatePropertiesCustomizer, so that the starter can keep tenants apart in a transaction");
            }
            // So SessionCoordinator sees it in the method that has made it.
            session.getTransactionCoordinator().pulse();
        };
        factory.setEntityManagerInitializer(own == null ? added : own.andThen(added));
    }

    private void setUpSessions(Map<? super String, Object> settings) {
        // Hibernate would take a called service's rollback for a timeout, and leave its cleanup to a thread that never
        // returns. At a real timeout, Verdict calls it in the application's thread anyway.
        settings.putIfAbsent("hibernate.jta.track_by_thread", "false");
        VerdictProperties properties = beans.getBean(VerdictProperties.class);
        if (properties.isPlain()) {
            settings.put(HibernateServices.MANAGER, manager.get());
        }
        if (properties.deferCaches() != null || properties.defersCaches()) {
            settings.put(HibernateServices.DEFERS_CACHES, properties.defersCaches());
            settings.put(HibernateServices.EXPIRING_CACHES, properties.expiringCaches().toArray(String[]::new));
        }
    }

    /** A filter before the starter's may have opened them. */
    static void enterCallWithBound() {
        Sessions.of(BoundEntityManagers.holders().values()).forEach(each -> each.getTransactionCoordinator().pulse());
    }
}
