package dev.verdict.spring;

import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;
import javax.sql.DataSource;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.beans.factory.config.BeanDefinition;
import org.springframework.beans.factory.support.AbstractBeanDefinition;
import org.springframework.beans.factory.support.BeanDefinitionRegistry;
import org.springframework.beans.factory.support.BeanDefinitionRegistryPostProcessor;
import org.springframework.beans.factory.support.RootBeanDefinition;
import org.springframework.boot.context.properties.bind.Bindable;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.core.Ordered;
import org.springframework.core.env.Environment;
import org.springframework.util.ObjectUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Defines a bean for each entry of {@code verdict.datasources}. It runs after Spring Boot has evaluated its conditions,
 * so Boot still makes its own data source. A definition has only the name, so AOT processing records no URL or secret.
 */
final class FurtherDefinitions implements BeanDefinitionRegistryPostProcessor, Ordered {
    private final Environment environment;

    FurtherDefinitions(Environment environment) {
        this.environment = environment;
    }

    /** Before processors without an order, such as the one that replaces the primary data source in tests. */
    @Override
    public int getOrder() {
        return LOWEST_PRECEDENCE;
    }

    @Override
    public void postProcessBeanDefinitionRegistry(BeanDefinitionRegistry registry) {
        Binder.get(environment)
                .bind("verdict.datasources", Bindable.mapOf(String.class, VerdictProperties.FurtherDatasource.class))
                .orElse(Map.of()).forEach((name, settings) -> {
                    String bean = name + "DataSource";
                    // By the application, which then uses the DataSourceWrapper, or by AOT processing.
                    boolean isDefined = registry.containsBeanDefinition(bean)
                            && (settings.url() == null || isFurther(registry.getBeanDefinition(bean)));
                    if (!isDefined) {
                        registry.registerBeanDefinition(bean, define(name));
                    }
                });
        keepDefault((ListableBeanFactory) registry, registry);
    }

    private static BeanDefinition define(String name) {
        RootBeanDefinition bean = new RootBeanDefinition(DataSource.class);
        bean.setTargetType(DataSource.class);
        bean.setFactoryBeanName(FurtherDataSources.BEAN);
        bean.setUniqueFactoryMethodName("create");
        bean.setResolvedFactoryMethod(ReflectionUtils.findMethod(FurtherDataSources.class, "create", String.class));
        bean.getConstructorArgumentValues().addIndexedArgumentValue(0, name);
        // The factory's transaction manager closes the pool, so it has to outlive the users of the pool.
        bean.setDependsOn(FurtherDataSources.BEAN);
        return bean;
    }

    private static boolean isFurther(BeanDefinition bean) {
        return ObjectUtils.containsElement(bean.getDependsOn(), FurtherDataSources.BEAN);
    }

    /** Injection without a qualifier has to find the data source that it would find without the further ones. */
    private static void keepDefault(ListableBeanFactory beans, BeanDefinitionRegistry registry) {
        Map<Boolean, List<BeanDefinition>> sources =
                Arrays.stream(beans.getBeanNamesForType(DataSource.class, true, false))
                        .filter(registry::containsBeanDefinition).map(registry::getBeanDefinition)
                        .filter(BeanDefinition::isAutowireCandidate)
                        .collect(Collectors.partitioningBy(FurtherDefinitions::isFurther));
        List<BeanDefinition> further = sources.get(true);
        List<BeanDefinition> others = sources.get(false);
        further.forEach(bean -> ((AbstractBeanDefinition) bean).setDefaultCandidate(false));
        if (!further.isEmpty() && others.size() == 1) {
            others.get(0).setPrimary(true);
        }
    }
}
