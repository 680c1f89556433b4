package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import jakarta.servlet.Filter;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.Ordered;
import org.springframework.transaction.jta.JtaTransactionManager;

/** The beans for transactions across services. None is an interceptor, which other code might add to all clients. */
@Configuration(proxyBeanMethods = false)
class Services {
    private static final String FILTER = "verdictJoinFilter";

    @Bean
    JpaFactories verdictJpaFactories() {
        return new JpaFactories();
    }

    @Bean
    ListenerThreads verdictListenerThreads(JpaFactories factories, ListableBeanFactory beans) {
        return new ListenerThreads(factories, beans);
    }

    @Bean
    static BeanPostProcessor verdictDeferredCaches(ListableBeanFactory beans) {
        return new DeferredCaches(beans);
    }

    @Bean
    SmartInitializingSingleton verdictCacheCheck(ListableBeanFactory beans) {
        return () -> DeferredCaches.requireBeans(beans);
    }

    @Bean
    VerdictGrpc verdictGrpc(VerdictTransactionManager manager, ListableBeanFactory beans) {
        return new VerdictGrpc(manager, beans);
    }

    @Bean
    SmartInitializingSingleton verdictJoinCheck(VerdictProperties properties, BeanFactory beans) {
        return () -> {
            if (properties.joinHttpCalls()) {
                if (beans.containsBean("webHandler") && !beans.containsBean(FILTER)) {
                    throw new IllegalStateException(WebFluxRefusalFilter.REASON);
                }
                requireStartersManager(beans.getBeanProvider(JtaTransactionManager.class));
            }
        };
    }

    static String describeMissingTransaction(String target) {
        return "did not call " + target + ", because the thread " + Thread.currentThread().getName()
                + " has no transaction: make the call in the thread of a @Transactional method, or use the optional "
                + "interceptor if the service may commit by itself";
    }

    static void requireStartersManager(ObjectProvider<JtaTransactionManager> spring) {
        if (!(spring.getIfUnique() instanceof SpringTransactionManager starters)) {
            throw new IllegalStateException("remove your transaction manager bean: a service that joins the "
                    + "transactions of its callers needs the starter's, or afterCommit would run before the outcome");
        }
        if (BoundEntityManagers.HAS_JPA && !starters.isPlain()) {
            throw new IllegalStateException("set verdict.compatibility=plain: in its caller's transaction, a service "
                    + "cannot share the request's entities with its listeners, as other JTA managers do");
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(name = {
        "org.hibernate.Session", "org.springframework.orm.jpa.AbstractEntityManagerFactoryBean"})
    static class Hibernate {
        @Bean
        static BeanPostProcessor verdictHibernateSetup(BeanFactory beans) {
            return new HibernateSetup(beans);
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(name = "org.springframework.data.redis.cache.RedisCache")
    static class Redis {
        @Bean
        RedisCaches verdictRedisCaches(ListableBeanFactory beans) {
            return new RedisCaches(beans);
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(name = "org.springframework.http.client.ClientHttpRequestInterceptor")
    static class HttpCaller {
        @Bean
        VerdictHttp verdictHttp(VerdictTransactionManager manager) {
            return new VerdictHttp(manager);
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.SERVLET)
    static class HttpCallee {
        /** The property is no condition, because AOT processing would fix its value. */
        @Bean(FILTER)
        FilterRegistrationBean<Filter> verdictJoinFilter(
                ObjectProvider<VerdictTransactionManager> manager, VerdictProperties properties) {
            FilterRegistrationBean<Filter> filter = new FilterRegistrationBean<>(
                    properties.joinHttpCalls() ? new JoinFilter(manager) : new RefusalFilter());
            filter.setName(FILTER);
            // After the filters that authenticate the caller.
            filter.setOrder(Ordered.LOWEST_PRECEDENCE);
            return filter;
        }

        @Bean
        FilterRegistrationBean<Filter> verdictLeftoverFilter(ObjectProvider<VerdictTransactionManager> manager) {
            FilterRegistrationBean<Filter> filter = new FilterRegistrationBean<>(new LeftoverFilter(manager));
            filter.setOrder(Ordered.HIGHEST_PRECEDENCE);
            return filter;
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.REACTIVE)
    static class WebFluxCallee {
        @Bean
        WebFluxRefusalFilter verdictRefusalFilter() {
            return new WebFluxRefusalFilter();
        }
    }
}
