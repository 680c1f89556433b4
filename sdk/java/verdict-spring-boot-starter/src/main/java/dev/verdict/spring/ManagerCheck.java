package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import java.util.List;
import java.util.Map;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.transaction.TransactionManager;
import org.springframework.transaction.jta.JtaTransactionManager;

/** Stops the start if a bean has replaced the starter's transaction manager, so that no resource would be enlisted. */
final class ManagerCheck implements SmartInitializingSingleton {
    private final ConfigurableListableBeanFactory beans;
    private final VerdictProperties properties;

    ManagerCheck(ConfigurableListableBeanFactory beans, VerdictProperties properties) {
        this.beans = beans;
        this.properties = properties;
    }

    @Override
    public void afterSingletonsInstantiated() {
        if (properties.datasource().resource() == null && properties.datasources().isEmpty()
                && properties.jms().resource() == null) {
            return;
        }
        Map<String, TransactionManager> managers = beans.getBeansOfType(TransactionManager.class);
        List<String> unlisted = managers.keySet().stream()
                .filter(name -> !properties.localTransactionManagers().contains(name)).toList();
        if (!unlisted.isEmpty() && managers.values().stream().noneMatch(ManagerCheck::usesVerdict)) {
            throw new IllegalStateException("the transaction manager " + unlisted.get(0) + " has replaced Verdict's, "
                    + "so a rollback would not undo the work of all resources. Remove the bean and inject "
                    + "PlatformTransactionManager, or keep both with @Bean(defaultCandidate = false). "
                    + "If that is intended, add " + unlisted.get(0)
                    + " to verdict.local-transaction-managers");
        }
    }

    private static boolean usesVerdict(TransactionManager manager) {
        return manager instanceof JtaTransactionManager jta
                && (jta.getTransactionManager() instanceof VerdictTransactionManager
                        || jta.getUserTransaction() instanceof VerdictTransactionManager);
    }
}
