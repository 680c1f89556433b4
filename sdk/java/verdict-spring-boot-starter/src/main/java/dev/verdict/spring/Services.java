package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.JpaFactories;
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
                Calls.requireStartersManager(beans.getBeanProvider(JtaTransactionManager.class));
            }
        };
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(name = {
        "org.hibernate.Session", "org.springframework.orm.jpa.AbstractEntityManagerFactoryBean"})
    static class Hibernate {
        @Bean
        static BeanPostProcessor verdictHibernateSetup(ListableBeanFactory beans) {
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
