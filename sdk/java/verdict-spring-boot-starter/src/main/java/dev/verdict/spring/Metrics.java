package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import io.agroal.api.AgroalDataSource;
import io.agroal.api.AgroalDataSourceMetrics;
import io.agroal.api.configuration.AgroalConnectionPoolConfiguration;
import io.micrometer.core.instrument.Gauge;
import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.core.instrument.Timer;
import io.micrometer.core.instrument.binder.MeterBinder;
import jakarta.transaction.Status;
import java.util.Map;
import java.util.function.Supplier;
import javax.sql.DataSource;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.jdbc.DataSourceUnwrapper;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;

/** The meters of the transactions and the pools. */
@Configuration(proxyBeanMethods = false)
@ConditionalOnClass(MeterBinder.class)
class Metrics {
    @Bean
    MeterBinder verdictTransactionMetrics(VerdictTransactionManager manager) {
        return registry -> {
            Gauge.builder("verdict.jta.active", manager, VerdictTransactionManager::activeTransactions)
                    .description("Transactions that have begun and not ended").register(registry);
            Map<Integer, Timer> timers = Map.of(
                    Status.STATUS_COMMITTED, registerTimer(registry, "committed"),
                    Status.STATUS_ROLLEDBACK, registerTimer(registry, "rolled_back"),
                    Status.STATUS_UNKNOWN, registerTimer(registry, "unknown"));
            manager.onCompletion((status, duration) -> timers.get(status).record(duration));
        };
    }

    private static Timer registerTimer(MeterRegistry registry, String outcome) {
        return Timer.builder("verdict.jta.transactions").tag("outcome", outcome)
                .description("Ended transactions, timed from their begin").register(registry);
    }

    /** Spring Boot's own binder skips further data sources in some releases, and when Boot has no data source. */
    @Bean
    @ConditionalOnClass(name = "org.springframework.boot.jdbc.DataSourceUnwrapper")
    MeterBinder verdictPoolMetrics(ListableBeanFactory beans) {
        return registry -> beans.getBeansOfType(DataSource.class, false, true).forEach((bean, source) -> {
            AgroalDataSource pool = DataSourceUnwrapper.unwrap(source, AgroalDataSource.class);
            if (pool != null) {
                bindPool(registry, bean.replaceFirst("(?i)(?<=.)DataSource$", ""), pool);
            }
        });
    }

    private static void bindPool(MeterRegistry registry, String name, AgroalDataSource pool) {
        AgroalConnectionPoolConfiguration sizes = pool.getConfiguration().connectionPoolConfiguration();
        AgroalDataSourceMetrics counts = pool.getMetrics();
        Map<String, Supplier<Number>> gauges = Map.of("active", counts::activeCount, "idle", counts::availableCount,
                "pending", counts::awaitingCount, "min", sizes::minSize, "max", sizes::maxSize);
        gauges.forEach((kind, value) ->
                Gauge.builder("jdbc.connections." + kind, value).tag("name", name).register(registry));
    }
}
