package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableBeanFactory;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.util.ClassUtils;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestTemplate;

/**
 * Applies {@code verdict.services} to the clients that are beans, or come from Spring Boot's builders. The customizers
 * have moved between Spring Boot 3 and 4.
 */
@Configuration(proxyBeanMethods = false)
class ListedClients {
    private static final String CIRCUIT_BREAKERS =
            "org.springframework.cloud.client.circuitbreaker.CircuitBreakerFactory";

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(name = "feign.Capability")
    static class Feign {
        /** Spring Cloud adds it to each client. */
        @Bean
        VerdictFeign verdictFeign(VerdictTransactionManager manager, VerdictProperties properties) {
            return new VerdictFeign(manager, false, properties::listsService);
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(name = "org.springframework.web.client.RestTemplate")
    static class Templates {
        @Bean
        static BeanPostProcessor verdictRestTemplates(BeanFactory beans) {
            return new BeanPostProcessor() {
                @Override
                public Object postProcessAfterInitialization(Object bean, String name) {
                    if (bean instanceof RestTemplate template) {
                        new ListedServices(beans).addTo(template);
                    }
                    return bean;
                }
            };
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(name = "org.springframework.web.client.RestClient")
    static class Clients {
        @Bean
        static BeanPostProcessor verdictRestClients(BeanFactory beans) {
            return new BeanPostProcessor() {
                @Override
                public Object postProcessAfterInitialization(Object bean, String name) {
                    if (bean instanceof RestClient.Builder builder) {
                        new ListedServices(beans).addTo(builder);
                    }
                    return bean instanceof RestClient client ? new ListedServices(beans).addTo(client) : bean;
                }
            };
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(name = {CIRCUIT_BREAKERS, "org.springframework.web.client.RestTemplate"})
    static class CircuitBreakers {
        @Bean
        static BeanPostProcessor verdictCircuitBreakers(ConfigurableBeanFactory beans) {
            Class<?> factory = ClassUtils.resolveClassName(CIRCUIT_BREAKERS, beans.getBeanClassLoader());
            return new BeanPostProcessor() {
                @Override
                public Object postProcessAfterInitialization(Object bean, String name) {
                    return factory.isInstance(bean) ? new ListedServices(beans).followCircuitBreakers(bean) : bean;
                }
            };
        }
    }

    /** Spring Boot 3 has no other builders of RestClients than its beans. */
    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(name = {
        "org.springframework.boot.web.client.RestTemplateCustomizer", "org.springframework.web.client.RestTemplate"})
    static class Boot3 {
        @Bean
        org.springframework.boot.web.client.RestTemplateCustomizer verdictTemplateCustomizer(BeanFactory beans) {
            return template -> new ListedServices(beans).addTo(template);
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(name = "org.springframework.boot.restclient.RestClientCustomizer")
    static class Boot4 {
        @Bean
        @SuppressWarnings("removal")
        org.springframework.boot.restclient.RestTemplateCustomizer verdictTemplateCustomizer(BeanFactory beans) {
            return template -> new ListedServices(beans).addTo(template);
        }

        /** For the clients of {@code @ImportHttpServices}. */
        @Bean
        org.springframework.boot.restclient.RestClientCustomizer verdictClientCustomizer(BeanFactory beans) {
            return builder -> new ListedServices(beans).addTo(builder);
        }
    }
}
