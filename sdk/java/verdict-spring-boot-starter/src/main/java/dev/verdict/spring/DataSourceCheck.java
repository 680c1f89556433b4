package dev.verdict.spring;

import dev.verdict.spring.internal.Libraries;
import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import javax.sql.DataSource;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.UnsatisfiedDependencyException;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.beans.factory.support.RootBeanDefinition;
import org.springframework.boot.jdbc.XADataSourceWrapper;
import org.springframework.transaction.TransactionManager;
import org.springframework.transaction.support.ResourceTransactionManager;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Stops the start if a data source would stay outside of transactions, where a rollback does not undo its work, or if a
 * local transaction manager would commit it alone.
 */
final class DataSourceCheck implements SmartInitializingSingleton {
    private final ConfigurableListableBeanFactory beans;
    private final VerdictProperties properties;
    private Map<String, DataSource> sources;

    DataSourceCheck(ConfigurableListableBeanFactory beans, VerdictProperties properties) {
        this.beans = beans;
        this.properties = properties;
    }

    @Override
    public void afterSingletonsInstantiated() {
        sources = new LinkedHashMap<>(beans.getBeansOfType(DataSource.class, false, true));
        Arrays.stream(beans.getBeanNamesForType(DataSource.class)).filter(beans::isPrototype)
                .forEach(this::addPrototype);
        List<String> joining = new ArrayList<>();
        for (String name : sources.keySet()) {
            if (properties.nonTransactionalDataSources().contains(name)) {
                continue;
            }
            if (!isAccepted(sources.get(name))) {
                throw new IllegalStateException("the data source " + name + " would stay outside of transactions, "
                        + "so a rollback would not undo its work. Remove the bean and set spring.datasource, or make "
                        + "it with the XADataSourceWrapper. If that is intended, add " + name
                        + " to verdict.non-transactional-data-sources");
            }
            joining.add(name);
        }
        properties.datasources().keySet().forEach(further -> joining.remove(further + "DataSource"));
        boolean isWrapperUsed = beans.getBeansOfType(XADataSourceWrapper.class).values().stream()
                .anyMatch(each -> each instanceof DataSourceWrapper own && own.hasWrappedDefault());
        if (properties.datasource().resource() != null && !isWrapperUsed && joining.isEmpty()) {
            throw new IllegalStateException("no data source uses verdict.datasource.resource="
                    + properties.datasource().resource() + ": set spring.datasource.url and remove any DataSource bean "
                    + "that replaces Spring Boot's, or remove the property");
        }
        beans.getBeansOfType(TransactionManager.class).forEach(this::checkManager);
        if (Libraries.HAS_JPA) {
            FactoryCheck.run(beans, properties, this::leadsToVerdict);
        }
        RouterCheck.run(beans, properties);
    }

    private void addPrototype(String name) {
        // The wrapper opens a pool for each instance, and only one may have verdict.datasource.
        if (properties.nonTransactionalDataSources().contains(name) || needsWrapper(name)) {
            return;
        }
        try {
            sources.put(name, beans.getBean(name, DataSource.class));
        } catch (UnsatisfiedDependencyException needsArguments) {
            // Only the application can make an instance, with getBean(name, arguments).
        }
    }

    private boolean needsWrapper(String name) {
        return beans.getMergedBeanDefinition(name) instanceof RootBeanDefinition definition
                && definition.getResolvedFactoryMethod() != null
                && List.of(definition.getResolvedFactoryMethod().getParameterTypes())
                        .contains(XADataSourceWrapper.class);
    }

    private void checkManager(String name, TransactionManager manager) {
        if (properties.localTransactionManagers().contains(name) || !(manager instanceof ResourceTransactionManager)) {
            return;
        }
        // The managers for JDBC, JPA and Hibernate have this method, but no common type.
        Method getter = ClassUtils.getMethodIfAvailable(manager.getClass(), "getDataSource");
        if (getter != null && ReflectionUtils.invokeMethod(getter, manager) instanceof DataSource source
                && leadsToVerdict(source, name)) {
            throw new IllegalStateException("the transaction manager " + name + " would commit and roll back one of "
                    + "Verdict's data sources alone, without the other resources. Remove the bean and inject "
                    + "PlatformTransactionManager. If that is intended, add " + name
                    + " to verdict.local-transaction-managers");
        }
    }

    /** {@code owner} is the bean that has made the source if the source is no bean itself. */
    private boolean leadsToVerdict(DataSource source, String owner) {
        List<String> names = findNames(source);
        if (names.stream().anyMatch(properties.nonTransactionalDataSources()::contains)) {
            return false;
        }
        String bean = names.isEmpty() ? owner : names.get(0);
        Collection<DataSource> targets = findTargets(source);
        if (targets != null && !targets.isEmpty()) {
            return targets.stream().anyMatch(target -> leadsToVerdict(target, bean));
        }
        return DataSources.wrapsVerdict(source) || isMadeFromVerdict(bean);
    }

    private List<String> findNames(DataSource source) {
        return sources.keySet().stream().filter(name -> sources.get(name) == source).toList();
    }

    private boolean isAccepted(DataSource source) {
        List<String> names = findNames(source);
        if (names.stream().anyMatch(properties.nonTransactionalDataSources()::contains)) {
            return true;
        }
        Collection<DataSource> targets = findTargets(source);
        if (targets != null) {
            return targets.stream().allMatch(this::isAccepted);
        }
        return DataSources.wrapsVerdict(source) || names.stream().anyMatch(this::isMadeFromVerdict);
    }

    /** For wrappers that do not reveal their target. */
    private boolean isMadeFromVerdict(String name) {
        return Arrays.stream(beans.getDependenciesForBean(name)).anyMatch(other -> sources.containsKey(other)
                ? DataSources.wrapsVerdict(sources.get(other))
                : beans.containsBean(other) && beans.isTypeMatch(other, XADataSourceWrapper.class));
    }

    private static Collection<DataSource> findTargets(DataSource source) {
        return Libraries.HAS_SPRING_JDBC ? DataSources.SpringJdbc.findTargets(source) : null;
    }
}
