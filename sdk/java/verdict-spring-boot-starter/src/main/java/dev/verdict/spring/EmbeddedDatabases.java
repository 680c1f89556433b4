package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import java.sql.SQLException;
import java.util.Map;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;
import javax.sql.XADataSource;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.beans.factory.config.NamedBeanHolder;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.SimpleDriverDataSource;
import org.springframework.jdbc.datasource.embedded.EmbeddedDatabase;

/** In test mode, lets embedded databases join transactions, such as that of {@code @AutoConfigureTestDatabase}. */
final class EmbeddedDatabases implements BeanPostProcessor {
    private final ConfigurableListableBeanFactory beans;
    private final AtomicInteger count = new AtomicInteger();

    EmbeddedDatabases(ConfigurableListableBeanFactory beans) {
        this.beans = beans;
    }

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (!(bean instanceof EmbeddedDatabase database)) {
            return bean;
        }
        VerdictProperties properties = beans.getBean(VerdictProperties.class);
        if (!properties.testMode() || properties.nonTransactionalDataSources().contains(name)) {
            return bean;
        }
        try {
            SimpleDriverDataSource plain = database.unwrap(SimpleDriverDataSource.class);
            VerdictProperties.Pool pool = properties.datasource().pool();
            XADataSource driver = FurtherDataSources.createDriver(name, new VerdictProperties.FurtherDatasource(
                    null, plain.getUrl(), plain.getUsername(), plain.getPassword(), null, Map.of(), "", pool, false));
            return new Joined(database, DataSources.pool(findManager(name), driver, "", pool, false,
                    "embedded-" + count.incrementAndGet()));
        } catch (SQLException error) {
            throw new IllegalStateException("the embedded database " + name + " cannot join transactions", error);
        }
    }

    /** The manager closes the pool, so it has to outlive the users of the pool. */
    private VerdictTransactionManager findManager(String user) {
        NamedBeanHolder<VerdictTransactionManager> manager = beans.resolveNamedBean(VerdictTransactionManager.class);
        beans.registerDependentBean(manager.getBeanName(), user);
        return manager.getBeanInstance();
    }

    private static final class Joined extends DelegatingDataSource implements EmbeddedDatabase {
        private final EmbeddedDatabase database;

        Joined(EmbeddedDatabase database, DataSource pool) {
            super(pool);
            this.database = database;
        }

        /** Spring Boot looks for the URL in the result. */
        @Override
        public <T> T unwrap(Class<T> type) throws SQLException {
            return type == DataSource.class ? type.cast(obtainTargetDataSource()) : super.unwrap(type);
        }

        @Override
        public void shutdown() {
            database.shutdown();
        }
    }
}
