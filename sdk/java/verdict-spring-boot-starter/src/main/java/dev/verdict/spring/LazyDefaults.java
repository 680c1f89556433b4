package dev.verdict.spring;

import dev.verdict.spring.internal.SpringInternals;
import java.util.Collection;
import java.util.List;
import java.util.Objects;
import javax.sql.DataSource;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;

/**
 * A lazy proxy takes the state of its first connection for the pool's default, and skips calls that would set it. After
 * one from a transaction, it would never turn auto-commit off.
 */
final class LazyDefaults implements BeanPostProcessor {
    private final BeanFactory beans;

    LazyDefaults(BeanFactory beans) {
        this.beans = beans;
    }

    /** Before other libraries hide the bean in their wrappers. */
    @Override
    public Object postProcessBeforeInitialization(Object bean, String name) {
        return postProcessAfterInitialization(bean, name);
    }

    /** A router has its targets only now. */
    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (bean instanceof DataSource source) {
            setDefault(source);
        }
        return bean;
    }

    private void setDefault(DataSource source) {
        if (source instanceof LazyConnectionDataSourceProxy lazy
                && !SpringInternals.hasDefaultAutoCommit(lazy) && mayJoin(lazy)) {
            lazy.setDefaultAutoCommit(true);
        }
        listTargets(source).forEach(this::setDefault);
    }

    private boolean mayJoin(DataSource source) {
        return beans.getBean(VerdictProperties.class).nonTransactionalDataSources().isEmpty()
                || DataSources.isVerdicts(source) || listTargets(source).stream().anyMatch(this::mayJoin);
    }

    private static Collection<DataSource> listTargets(DataSource source) {
        return Objects.requireNonNullElse(DataSources.SpringJdbc.findTargets(source), List.of());
    }
}
