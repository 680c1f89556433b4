package dev.verdict.spring;

import static dev.verdict.spring.VerdictProperties.require;

import dev.verdict.Tls;
import dev.verdict.Verdict;
import dev.verdict.jta.VerdictConnectionFactory;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.JpaFactories;
import jakarta.jms.XAConnectionFactory;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.lang.reflect.Method;
import java.sql.SQLException;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.stream.Stream;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.boot.convert.DurationStyle;
import org.springframework.boot.jdbc.XADataSourceWrapper;
import org.springframework.boot.jms.XAConnectionFactoryWrapper;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.context.annotation.Primary;
import org.springframework.core.env.Environment;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.jta.JtaTransactionManager;
import org.springframework.util.ClassUtils;

/**
 * Makes Verdict the transaction manager. Spring Boot then connects its data source, Hibernate and JMS to it. Classes
 * that have moved between Spring Boot 3 and 4 are named in both packages.
 */
@AutoConfiguration(beforeName = {
    "org.springframework.boot.autoconfigure.transaction.jta.JtaAutoConfiguration",
    "org.springframework.boot.transaction.jta.autoconfigure.JtaAutoConfiguration"})
@ConditionalOnProperty(name = "spring.jta.enabled", matchIfMissing = true)
@EnableConfigurationProperties(VerdictProperties.class)
@Import({Boot3Health.class, Boot4Health.class, ListedClients.class, Metrics.class, Services.class})
public class VerdictAutoConfiguration {
    private static final List<String> CUSTOMIZERS = List.of(
            "org.springframework.boot.autoconfigure.transaction.TransactionManagerCustomizers",
            "org.springframework.boot.transaction.autoconfigure.TransactionManagerCustomizers");

    @Bean
    @ConditionalOnMissingBean
    Verdict verdictClient(VerdictProperties properties) {
        if (properties.testMode()) {
            return Verdict.inTestMode();
        }
        Verdict.Builder client = Verdict.builder().insecure(properties.insecure());
        if (properties.token() != null && properties.tokenFile() != null) {
            throw new IllegalStateException("set only one of verdict.token and verdict.token-file");
        }
        Optional.ofNullable(properties.nodes()).ifPresent(client::nodes);
        Optional.ofNullable(properties.token()).filter(token -> !token.isEmpty()).ifPresent(client::token);
        Optional.ofNullable(properties.tokenFile()).ifPresent(client::tokenFile);
        VerdictProperties.Tls tls = properties.tls();
        if (Stream.of(tls.ca(), tls.cert(), tls.key(), tls.serverName()).anyMatch(Objects::nonNull)) {
            client.tls(new Tls(require(tls.ca(), "verdict.tls.ca", "the certificate of the cluster's authority"),
                    tls.cert(), tls.key(),
                    require(tls.serverName(), "verdict.tls.server-name", "nodes.NAME, with the name of the cluster")));
        }
        return client.build();
    }

    /** It is also the UserTransaction. The pools depend on it, so it is closed after everything that uses them. */
    @Bean
    @ConditionalOnMissingBean
    VerdictTransactionManager verdictTransactionManager(
            Verdict client, VerdictProperties properties, Environment environment) {
        // The client may be the application's own bean.
        VerdictTransactionManager.Builder manager = VerdictTransactionManager
                .builder(properties.testMode() ? Verdict.inTestMode() : client).deferTables(true)
                .awaitEarlierBranches(properties.defersCaches()).nameBranches(properties.nameBranches())
                .outcomeTimeout(properties.outcomeTimeout()).lifetime(properties.lifetime())
                .missingBranch(properties.missingBranch()).recoveryOnly(properties.recoveryOnly());
        Optional.ofNullable(properties.clusterId()).ifPresent(manager::clusterId);
        Optional.ofNullable(properties.startTimeout()).ifPresent(manager::startTimeout);
        // Also for transactions that do not begin through Spring. There, -1 means the default.
        Optional.ofNullable(environment.getProperty("spring.transaction.default-timeout"))
                .map(text -> DurationStyle.detectAndParse(text, ChronoUnit.SECONDS))
                .filter(timeout -> timeout.compareTo(Duration.ZERO) > 0).ifPresent(manager::defaultTimeout);
        return manager.build();
    }

    @Bean
    @ConditionalOnMissingBean
    TransactionSynchronizationRegistry verdictSynchronizationRegistry(VerdictTransactionManager manager) {
        return manager.synchronizationRegistry();
    }

    /** Primary, because Spring Boot adds Kafka's manager beside it. */
    @Bean
    @ConditionalOnMissingBean(org.springframework.transaction.TransactionManager.class)
    @Primary
    JtaTransactionManager transactionManager(VerdictTransactionManager manager, ListableBeanFactory beans)
            throws ReflectiveOperationException {
        VerdictProperties properties = beans.getBean(VerdictProperties.class);
        if (properties.compatibility() == null) {
            System.getLogger(VerdictAutoConfiguration.class.getName()).log(System.Logger.Level.WARNING,
                    "listeners, tenants and errors at commit behave as under other JTA managers. If the application "
                    + "was written without JTA, it can write elsewhere than it expects: depend on "
                    + "verdict-plain-spring-boot-starter instead. Otherwise set verdict.compatibility=jta");
        }
        JtaTransactionManager spring = new SpringTransactionManager(manager, properties.isPlain(),
                beans.getBean(JpaFactories.class), new DataAccess(beans, manager),
                beans.getBean(ListenerThreads.class));
        spring.setTransactionSynchronizationRegistry(manager.synchronizationRegistry());
        ClassLoader loader = getClass().getClassLoader();
        for (String name : CUSTOMIZERS) {
            if (ClassUtils.isPresent(name, loader)) {
                Class<?> type = ClassUtils.forName(name, loader);
                Object customizers = beans.getBeanProvider(type).getIfAvailable();
                if (customizers != null) {
                    findCustomize(type).invoke(customizers, spring);
                }
            }
        }
        return spring;
    }

    private static Method findCustomize(Class<?> customizers) throws NoSuchMethodException {
        try {
            return customizers.getMethod("customize", org.springframework.transaction.TransactionManager.class);
        } catch (NoSuchMethodException beforeBoot32) {
            return customizers.getMethod("customize", PlatformTransactionManager.class);
        }
    }

    /** Runs after Flyway and Liquibase, and before the application takes requests. */
    @Bean
    SmartInitializingSingleton verdictTableSetup(ObjectProvider<VerdictTransactionManager> managers) {
        return () -> managers.forEach(manager -> {
            try {
                manager.setUpTables();
            } catch (SQLException error) {
                throw new IllegalStateException(error.getMessage(), error);
            }
        });
    }

    /** Here, because the configuration for JMS is skipped if its classes are missing. */
    @Bean
    SmartInitializingSingleton verdictJmsCheck(ConfigurableListableBeanFactory beans, VerdictProperties properties) {
        return new JmsCheck(beans, properties);
    }

    @Bean
    SmartInitializingSingleton verdictManagerCheck(
            ConfigurableListableBeanFactory beans, VerdictProperties properties) {
        return new ManagerCheck(beans, properties);
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(XADataSourceWrapper.class)
    static class Jdbc {
        @Bean
        static FurtherDefinitions verdictFurtherDefinitions(Environment environment) {
            return new FurtherDefinitions(environment);
        }

        @Bean(FurtherDataSources.BEAN)
        FurtherDataSources verdictFurtherDataSources(VerdictTransactionManager manager, VerdictProperties properties) {
            return new FurtherDataSources(manager, properties);
        }

        @Bean
        @ConditionalOnClass(name = "org.springframework.jdbc.datasource.embedded.EmbeddedDatabase")
        static BeanPostProcessor verdictEmbeddedDatabases(ConfigurableListableBeanFactory beans) {
            return new EmbeddedDatabases(beans);
        }

        @Bean
        @ConditionalOnClass(name = "org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy")
        static BeanPostProcessor verdictLazyDefaults(ConfigurableListableBeanFactory beans) {
            return new LazyDefaults(beans);
        }

        @Bean
        @ConditionalOnMissingBean
        XADataSourceWrapper verdictDataSourceWrapper(VerdictTransactionManager manager, VerdictProperties properties,
                Environment environment, ConfigurableListableBeanFactory beans) {
            return new DataSourceWrapper(manager, properties, environment, beans);
        }

        @Bean
        SmartInitializingSingleton verdictDataSourceCheck(
                ConfigurableListableBeanFactory beans, VerdictProperties properties) {
            return new DataSourceCheck(beans, properties);
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass({XAConnectionFactoryWrapper.class, XAConnectionFactory.class})
    static class Jms {
        @Bean
        @ConditionalOnMissingBean
        XAConnectionFactoryWrapper verdictJmsWrapper(VerdictTransactionManager manager, VerdictProperties properties) {
            VerdictProperties.Jms jms = properties.jms();
            return provider -> {
                String resource = properties.testMode() && jms.resource() == null ? "default-broker"
                        : require(jms.resource(), "verdict.jms.resource", "the broker's name in the cluster");
                return VerdictConnectionFactory.builder(manager, resource, provider).identity(jms.identity())
                        .maxConnections(jms.maxConnections()).maxSessions(jms.maxSessions()).build();
            };
        }
    }
}
