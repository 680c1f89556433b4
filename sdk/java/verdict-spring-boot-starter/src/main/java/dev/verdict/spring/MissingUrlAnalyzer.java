package dev.verdict.spring;

import java.util.Map;
import org.springframework.boot.context.properties.bind.Bindable;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.diagnostics.FailureAnalysis;
import org.springframework.boot.diagnostics.FailureAnalyzer;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.core.Ordered;
import org.springframework.core.annotation.Order;
import org.springframework.core.env.Environment;

/** Replaces Spring Boot's advice to add an embedded database if all databases are in {@code verdict.datasources}. */
@Order(Ordered.HIGHEST_PRECEDENCE)
final class MissingUrlAnalyzer implements FailureAnalyzer {
    /** The class is not public, and Spring Boot 4 has it in another package. */
    private static final String MISSING_URL = "DataSourceBeanCreationException";

    private final Environment environment;

    MissingUrlAnalyzer(Environment environment) {
        this.environment = environment;
    }

    @Override
    public FailureAnalysis analyze(Throwable failure) {
        Throwable cause = NestedExceptionUtils.getMostSpecificCause(failure);
        if (environment == null || !cause.getClass().getSimpleName().equals(MISSING_URL)
                || environment.containsProperty("spring.datasource.url")) {
            return null;
        }
        Map<String, Object> further = Binder.get(environment)
                .bind("verdict.datasources", Bindable.mapOf(String.class, Object.class)).orElse(Map.of());
        if (further.isEmpty()) {
            return null;
        }
        return new FailureAnalysis("Spring Boot makes its own data source in addition to those of verdict.datasources "
                + further.keySet() + ", and spring.datasource.url is not set.",
                "Move the main database to spring.datasource.url, and set verdict.datasource.resource to its name. If "
                + "the application needs no default data source, exclude DataSourceAutoConfiguration and "
                + "XADataSourceAutoConfiguration instead.", cause);
    }
}
