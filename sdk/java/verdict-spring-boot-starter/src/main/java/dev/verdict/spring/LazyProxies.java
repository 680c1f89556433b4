package dev.verdict.spring;

import org.springframework.beans.DirectFieldAccessor;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;

/** Spring's lazy proxy may learn the pool's auto-commit at the start, and would then turn it on in each transaction. */
final class LazyProxies implements BeanPostProcessor {
    private static final String FIELD = "defaultAutoCommit";

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (bean instanceof LazyConnectionDataSourceProxy lazy && DataSourceCheck.isVerdicts(lazy)) {
            DirectFieldAccessor fields = new DirectFieldAccessor(lazy);
            if (Boolean.TRUE.equals(fields.getPropertyValue(FIELD))) {
                fields.setPropertyValue(FIELD, null);
            }
        }
        return bean;
    }
}
