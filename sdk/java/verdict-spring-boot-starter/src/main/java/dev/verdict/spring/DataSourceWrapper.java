package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import java.lang.System.Logger;
import java.lang.System.Logger.Level;
import java.lang.reflect.Method;
import java.sql.SQLException;
import java.util.Arrays;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.atomic.AtomicReference;
import javax.sql.DataSource;
import javax.sql.XADataSource;
import org.springframework.aot.AotDetector;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.beans.factory.support.SimpleInstantiationStrategy;
import org.springframework.boot.context.properties.bind.Bindable;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.jdbc.DatabaseDriver;
import org.springframework.boot.jdbc.XADataSourceWrapper;
import org.springframework.context.annotation.Bean;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.core.env.Environment;

/**
 * Spring Boot's interface passes no name, so the bean that is being made chooses the settings: {@code shopDataSource}
 * gets {@code verdict.datasources.shop}. One bean without such an entry gets {@code verdict.datasource}.
 */
final class DataSourceWrapper implements XADataSourceWrapper {
    private static final Logger LOG = System.getLogger(DataSourceWrapper.class.getName());
    private static final List<String> BOOT_POOLS = List.of("hikari", "tomcat", "dbcp2", "oracleucp");

    private final VerdictTransactionManager manager;
    private final VerdictProperties properties;
    private final Environment environment;
    private final ConfigurableListableBeanFactory beans;
    private final AtomicReference<String> defaultBean = new AtomicReference<>();

    DataSourceWrapper(VerdictTransactionManager manager, VerdictProperties properties, Environment environment,
            ConfigurableListableBeanFactory beans) {
        this.beans = beans;
        this.environment = environment;
        this.manager = manager;
        this.properties = properties;
    }

    @Override
    public DataSource wrapDataSource(XADataSource source) throws SQLException {
        String bean = currentBean();
        for (String name : properties.datasources().keySet()) {
            if (bean.equals(name + "DataSource")) {
                VerdictProperties.FurtherDatasource settings = properties.datasources().get(name);
                return DataSources.pool(manager, source, settings.identity(), settings.pool(),
                        settings.guardCommit(), Objects.requireNonNullElse(settings.resource(), name));
            }
        }
        if (bean.equals("dataSource")) {
            BOOT_POOLS.forEach(this::checkUnusedPool);
            checkUnusedDriver(source);
        }
        // The cluster would look for the branches of both databases in one of them.
        if (!defaultBean.compareAndSet(null, bean)) {
            throw new IllegalStateException("verdict.datasource.resource cannot name both " + defaultBean.get()
                    + " and " + bean + ": call the further bean NAMEDataSource, and set "
                    + "verdict.datasources.NAME.resource to its database's name in the cluster");
        }
        try {
            VerdictProperties.Datasource settings = properties.datasource();
            String resource = properties.testMode() && settings.resource() == null ? "default-database"
                    : settings.resource();
            return DataSources.pool(manager, source, settings.identity(), settings.pool(),
                    settings.guardCommit(), VerdictProperties.require(
                            resource, "verdict.datasource.resource", "the database's name in the cluster"));
        } catch (SQLException | RuntimeException error) {
            // Spring may try to make the bean again.
            defaultBean.set(null);
            throw error;
        }
    }

    boolean hasWrappedDefault() {
        return defaultBean.get() != null;
    }

    /** Spring Boot chooses an XADataSource by the URL alone. */
    private void checkUnusedDriver(XADataSource source) {
        String driver = environment.getProperty("spring.datasource.driver-class-name", "");
        String used = source.getClass().getName();
        if (Arrays.stream(DatabaseDriver.values()).anyMatch(known -> used.equals(known.getXaDataSourceClassName())
                && !driver.isEmpty() && !driver.equals(known.getDriverClassName()))) {
            LOG.log(Level.WARNING, "ignored spring.datasource.driver-class-name=" + driver + ", and using " + used
                    + ": remove it, or set spring.datasource.xa.data-source-class-name to that driver's XADataSource");
        }
    }

    private void checkUnusedPool(String pool) {
        String prefix = "spring.datasource." + pool;
        Binder.get(environment).bind(prefix, Bindable.mapOf(String.class, String.class)).ifBound(settings -> {
            String problem = prefix + " has no effect, because Verdict has its own pool: remove " + settings.keySet()
                    + ", and use verdict.datasource.pool. Move data-source-properties to the URL, or to "
                    + "spring.datasource.xa.properties";
            if (!pool.equals("hikari")) {
                // Boot prefers Hikari, so these are often left over, and had no effect without Verdict either.
                LOG.log(Level.WARNING, "ignored settings: " + problem);
            } else if (properties.testMode()) {
                // Test slices read the same settings, and still use Hikari.
                LOG.log(Level.WARNING, "ignored settings that stop the start outside of test mode: " + problem);
            } else {
                throw new IllegalStateException(problem);
            }
        });
    }

    private String currentBean() {
        Method method = SimpleInstantiationStrategy.getCurrentlyInvokedFactoryMethod();
        if (method == null) {
            // Older releases of Spring do not record the method in code from AOT processing.
            List<String> unfinished = Arrays.stream(beans.getBeanNamesForType(DataSource.class, true, false))
                    .filter(beans::isCurrentlyInCreation).toList();
            return AotDetector.useGeneratedArtifacts() && unfinished.size() == 1 ? unfinished.get(0)
                    : "a data source outside of a @Bean method";
        }
        Bean bean = AnnotatedElementUtils.findMergedAnnotation(method, Bean.class);
        return bean == null || bean.name().length == 0 ? method.getName() : bean.name()[0];
    }
}
