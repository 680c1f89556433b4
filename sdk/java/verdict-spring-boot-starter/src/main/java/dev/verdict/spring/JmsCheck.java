package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import jakarta.jms.ConnectionFactory;
import java.util.Arrays;
import java.util.HashSet;
import java.util.Set;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.util.ClassUtils;

/** Stops the start if nothing uses {@code verdict.jms.resource}: messages would be sent outside of transactions. */
final class JmsCheck implements SmartInitializingSingleton {
    private final ConfigurableListableBeanFactory beans;
    private final VerdictProperties properties;

    JmsCheck(ConfigurableListableBeanFactory beans, VerdictProperties properties) {
        this.beans = beans;
        this.properties = properties;
    }

    @Override
    public void afterSingletonsInstantiated() {
        String resource = properties.jms().resource();
        if (resource != null && !hasEnlistingFactory()) {
            throw new IllegalStateException("no connection factory uses verdict.jms.resource=" + resource + ", so "
                    + "messages would stay outside of transactions: remove any ConnectionFactory bean that replaces "
                    + "Spring Boot's, make it with the XAConnectionFactoryWrapper, or remove the property");
        }
    }

    private boolean hasEnlistingFactory() {
        return ClassUtils.isPresent("jakarta.jms.ConnectionFactory", getClass().getClassLoader())
                && beans.getBeansOfType(ConnectionFactory.class).keySet().stream()
                        .anyMatch(name -> needsManager(name, new HashSet<>()));
    }

    /** Only the transaction manager can make a factory enlist its sessions, directly or through the wrapper. */
    private boolean needsManager(String name, Set<String> seen) {
        return seen.add(name) && beans.containsBean(name) && (beans.isTypeMatch(name, VerdictTransactionManager.class)
                || Arrays.stream(beans.getDependenciesForBean(name)).anyMatch(other -> needsManager(other, seen)));
    }
}
