package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import java.sql.SQLException;
import java.util.Map;
import java.util.Objects;
import javax.sql.DataSource;
import javax.sql.XADataSource;
import org.springframework.beans.BeanUtils;
import org.springframework.boot.context.properties.bind.BindHandler;
import org.springframework.boot.context.properties.bind.Bindable;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.context.properties.bind.handler.NoUnboundElementsBindHandler;
import org.springframework.boot.context.properties.source.MapConfigurationPropertySource;
import org.springframework.boot.jdbc.DatabaseDriver;
import org.springframework.util.ClassUtils;

/** Opens the pools of {@code verdict.datasources}, as the factory of the beans in {@link FurtherDefinitions}. */
final class FurtherDataSources {
    static final String BEAN = "verdictFurtherDataSources";

    private final VerdictTransactionManager manager;
    private final VerdictProperties properties;

    FurtherDataSources(VerdictTransactionManager manager, VerdictProperties properties) {
        this.manager = manager;
        this.properties = properties;
    }

    DataSource create(String name) {
        VerdictProperties.FurtherDatasource settings = VerdictProperties.require(
                properties.datasources().get(name), "verdict.datasources." + name + ".url",
                "the JDBC URL, since this data source was present during AOT processing");
        try {
            return DataSources.pool(manager,
                    createDriver("verdict.datasources." + name, settings), settings.identity(), settings.pool(),
                    settings.guardCommit(), Objects.requireNonNullElse(settings.resource(), name));
        } catch (SQLException error) {
            throw new IllegalStateException(error.getMessage(), error);
        }
    }

    static XADataSource createDriver(String prefix, VerdictProperties.FurtherDatasource settings) {
        String type = settings.xaDataSourceClassName();
        if (type == null) {
            String url = VerdictProperties.require(settings.url(), prefix + ".url", "the JDBC URL");
            type = VerdictProperties.require(DatabaseDriver.fromJdbcUrl(url).getXaDataSourceClassName(),
                    prefix + ".xa-data-source-class-name", "the class of the driver's XADataSource");
        }
        XADataSource source = BeanUtils.instantiateClass(ClassUtils.resolveClassName(type, null), XADataSource.class);
        // One by one, and the URL first: some drivers reset the rest when they get it.
        set(source, "url", settings.url());
        set(source, "user", settings.username());
        set(source, "password", settings.password());
        settings.xaProperties().forEach((key, value) -> set(source, key, value));
        return source;
    }

    private static void set(XADataSource source, String key, String value) {
        if (value != null) {
            new Binder(new MapConfigurationPropertySource(Map.of("xa." + key, value)))
                    .bind("xa", Bindable.ofInstance(source), new NoUnboundElementsBindHandler(BindHandler.DEFAULT));
        }
    }
}
