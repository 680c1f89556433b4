package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import java.sql.SQLException;
import java.util.Map;
import java.util.Objects;
import javax.sql.DataSource;
import javax.sql.XADataSource;
import org.springframework.beans.BeanUtils;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.beans.factory.config.NamedBeanHolder;
import org.springframework.beans.factory.support.BeanDefinitionRegistry;
import org.springframework.beans.factory.support.RootBeanDefinition;
import org.springframework.boot.context.properties.bind.BindHandler;
import org.springframework.boot.context.properties.bind.Bindable;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.context.properties.bind.handler.NoUnboundElementsBindHandler;
import org.springframework.boot.context.properties.source.MapConfigurationPropertySource;
import org.springframework.boot.jdbc.DatabaseDriver;
import org.springframework.context.annotation.ImportBeanDefinitionRegistrar;
import org.springframework.core.env.Environment;
import org.springframework.core.type.AnnotationMetadata;
import org.springframework.util.ClassUtils;

/** Makes a bean for each entry of {@code verdict.datasources}. */
final class FurtherDataSources implements ImportBeanDefinitionRegistrar {
    private final Environment environment;
    private final ConfigurableListableBeanFactory beans;

    FurtherDataSources(Environment environment, BeanFactory beans) {
        this.environment = environment;
        this.beans = (ConfigurableListableBeanFactory) beans;
    }

    @Override
    public void registerBeanDefinitions(AnnotationMetadata metadata, BeanDefinitionRegistry registry) {
        Binder.get(environment)
                .bind("verdict.datasources", Bindable.mapOf(String.class, VerdictProperties.FurtherDatasource.class))
                .orElse(Map.of()).forEach((name, settings) -> {
                    if (settings.url() == null && registry.containsBeanDefinition(name + "DataSource")) {
                        // The application makes this bean itself, with the DataSourceWrapper.
                        return;
                    }
                    RootBeanDefinition bean = new RootBeanDefinition(DataSource.class, () -> create(name, settings));
                    // So Spring Boot still makes its own data source, and injects that one by default.
                    bean.setDefaultCandidate(false);
                    registry.registerBeanDefinition(name + "DataSource", bean);
                });
    }

    private DataSource create(String name, VerdictProperties.FurtherDatasource settings) {
        try {
            NamedBeanHolder<VerdictTransactionManager> manager =
                    beans.resolveNamedBean(VerdictTransactionManager.class);
            // The manager closes the pool, so it has to outlive the users of the pool.
            beans.registerDependentBean(manager.getBeanName(), name + "DataSource");
            return VerdictAutoConfiguration.Jdbc.pool(manager.getBeanInstance(),
                    createDriver("verdict.datasources." + name, settings), settings.identity(), settings.pool(),
                    settings.guardCommit(), Objects.requireNonNullElse(settings.resource(), name));
        } catch (SQLException error) {
            throw new IllegalStateException(error.getMessage(), error);
        }
    }

    private static XADataSource createDriver(String prefix, VerdictProperties.FurtherDatasource settings) {
        String type = settings.xaDataSourceClassName();
        if (type == null) {
            String url = VerdictAutoConfiguration.require(settings.url(), prefix + ".url", "the JDBC URL");
            type = VerdictAutoConfiguration.require(DatabaseDriver.fromJdbcUrl(url).getXaDataSourceClassName(),
                    prefix + ".xa-data-source-class-name", "the class of the driver's XADataSource");
        }
        XADataSource source = BeanUtils.instantiateClass(ClassUtils.resolveClassName(type, null), XADataSource.class);
        // One by one, and the URL first: some drivers reset the rest when they get it.
        set(source, "url", settings.url());
        set(source, "user", settings.username());
        set(source, "password", settings.password());
        settings.xaProperties().forEach((key, value) -> set(source, key, value));
        return source;
    }

    private static void set(XADataSource source, String key, String value) {
        if (value != null) {
            new Binder(new MapConfigurationPropertySource(Map.of("xa." + key, value)))
                    .bind("xa", Bindable.ofInstance(source), new NoUnboundElementsBindHandler(BindHandler.DEFAULT));
        }
    }
}
