package dev.verdict.spring;

import dev.verdict.spring.internal.Libraries;
import jakarta.persistence.EntityManagerFactory;
import java.util.List;
import java.util.Map;
import java.util.function.BiPredicate;
import javax.sql.DataSource;
import org.springframework.beans.factory.BeanFactoryUtils;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.orm.jpa.AbstractEntityManagerFactoryBean;
import org.springframework.orm.jpa.JpaTransactionManager;

/** Stops the start if no transaction would flush the entities of a factory, or if it would mix up schemas. */
final class FactoryCheck {
    private FactoryCheck() {
    }

    static void run(ListableBeanFactory beans, VerdictProperties properties,
            BiPredicate<DataSource, String> leadsToVerdict) {
        List<EntityManagerFactory> local = beans.getBeansOfType(JpaTransactionManager.class).values().stream()
                .map(JpaTransactionManager::getEntityManagerFactory).toList();
        Map<String, AbstractEntityManagerFactoryBean> factories =
                beans.getBeansOfType(AbstractEntityManagerFactoryBean.class, false, true);
        factories.forEach((bean, factory) -> {
            String name = BeanFactoryUtils.transformedBeanName(bean);
            DataSource source = factory.getDataSource();
            boolean shouldJoin = source == null ? factory.getJpaPropertyMap().containsKey(TenantProvider.SETTING)
                    : leadsToVerdict.test(source, name);
            if (shouldJoin && !isForJta(factory) && !local.contains(factory.getObject())) {
                throw new IllegalStateException("the entity manager factory " + name + " is not set up for JTA, so "
                        + "changes to its entities would be lost: call setJtaDataSource, or jta(true) on its builder");
            }
            if (properties.isPlain() && factories.size() > 1 && Libraries.HAS_HIBERNATE) {
                factories.values().stream().filter(other -> other != factory && source != null)
                        .forEach(other -> checkTenants(name, factory, other.getDataSource()));
            }
        });
    }

    private static boolean isForJta(AbstractEntityManagerFactoryBean factory) {
        var unit = factory.getPersistenceUnitInfo();
        return unit != null && unit.getJtaDataSource() != null
                || Libraries.HAS_HIBERNATE && Sessions.unwrapJta(factory).isPresent();
    }

    private static void checkTenants(String name, AbstractEntityManagerFactoryBean factory, DataSource other) {
        if (Tenants.haveSchemaMapper(factory) && unwrap(factory.getDataSource()) == unwrap(other)) {
            throw new IllegalStateException("the TenantSchemaMapper of " + name + " would also change the schema of "
                    + "another entity manager factory: use a MultiTenantConnectionProvider");
        }
        if (Tenants.haveOwnConnections(factory) && factory.getDataSource() == other) {
            throw new IllegalStateException("the entity manager factory " + name + " has tenants, and shares its data "
                    + "source with another, so a JdbcTemplate could mean either: give one of the two, and its "
                    + "JdbcTemplates, a DelegatingDataSource around it");
        }
    }

    private static DataSource unwrap(DataSource source) {
        return source instanceof DelegatingDataSource wrapper ? unwrap(wrapper.getTargetDataSource()) : source;
    }
}
