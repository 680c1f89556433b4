package dev.verdict.spring;

import dev.verdict.Verdict;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.health.autoconfigure.contributor.ConditionalOnEnabledHealthIndicator;
import org.springframework.boot.health.contributor.Health;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;

/** Shows {@link ClusterHealth} with the types of Spring Boot 4. */
@Configuration(proxyBeanMethods = false)
@ConditionalOnClass({HealthIndicator.class, ConditionalOnEnabledHealthIndicator.class})
class Boot4Health {
    @Bean
    @ConditionalOnEnabledHealthIndicator("verdict")
    @ConditionalOnMissingBean(name = {"verdictHealthIndicator", "verdictHealthContributor"})
    HealthIndicator verdictHealthIndicator(Verdict client, VerdictProperties properties) {
        return () -> {
            ClusterHealth health = ClusterHealth.check(client, properties);
            return Health.status(health.status()).withDetails(health.details()).build();
        };
    }
}
