package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.JpaFactories;
import dev.verdict.spring.internal.Libraries;
import dev.verdict.spring.internal.tenants.WrappedPool;
import jakarta.persistence.EntityManagerFactory;
import java.util.List;
import javax.sql.DataSource;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.beans.factory.config.SingletonBeanRegistry;
import org.springframework.jdbc.datasource.TransactionAwareDataSourceProxy;

/** How the application reaches its databases, and so which transaction manager plain Spring Boot would give it. */
final class DataAccess {
    /**
     * @param knowsAllUsers false with a factory whose connections the starter cannot tell from the application's own
     * @param pool Boot's data source if the application has no JPA, and otherwise null
     */
    record Setup(boolean knowsAllUsers, WrappedPool pool, boolean routesEachStatement) {
        static final Setup UNKNOWN = new Setup(false, null, false);
    }

    private final ListableBeanFactory beans;
    private final VerdictTransactionManager manager;
    private volatile Setup setup;

    DataAccess(ListableBeanFactory beans, VerdictTransactionManager manager) {
        this.beans = beans;
        this.manager = manager;
    }

    /** It creates no bean, because that would initialize a database within the transaction. */
    Setup find() {
        if (setup == null && Libraries.HAS_SPRING_JDBC) {
            JpaFactories factories = beans.getBean(JpaFactories.class);
            List<String> names = Libraries.HAS_JPA ? list(EntityManagerFactory.class) : List.of();
            if (!names.isEmpty() && exist(names)) {
                List<Object> known = factories.all();
                setup = new Setup(known.size() >= names.size()
                        && known.stream().allMatch(each -> Sessions.isHibernates(each)), null, false);
            } else if (names.isEmpty() && exist(list(DataSource.class))) {
                setup = new Setup(true, findPool(factories),
                        beans.getBean(VerdictProperties.class).routesEachStatement());
            }
        }
        return setup == null ? Setup.UNKNOWN : setup;
    }

    private WrappedPool findPool(JpaFactories factories) {
        DataSource source = beans.getBeanProvider(DataSource.class).getIfUnique();
        boolean staysOutside = beans.getBean(VerdictProperties.class).nonTransactionalDataSources().stream()
                .anyMatch(name -> beans.containsBean(name) && beans.isSingleton(name) && beans.getBean(name) == source);
        DataSource target = source instanceof TransactionAwareDataSourceProxy proxy ? proxy.getTargetDataSource()
                : source;
        return target == null || staysOutside ? null : new WrappedPool(target, manager, factories);
    }

    private List<String> list(Class<?> type) {
        return List.of(beans.getBeanNamesForType(type, false, false));
    }

    private boolean exist(List<String> names) {
        return names.stream().allMatch(((SingletonBeanRegistry) beans)::containsSingleton);
    }
}
