package dev.verdict.spring;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.Map;
import javax.sql.DataSource;
import org.hibernate.engine.jdbc.connections.spi.AbstractDataSourceBasedMultiTenantConnectionProviderImpl;
import org.springframework.orm.jpa.AbstractEntityManagerFactoryBean;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * A provider in the place of Hibernate 7's {@code TenantSchemaMapper}. Under JTA, Hibernate would set the schema before
 * each statement, and so undo a change by the application.
 */
@SuppressWarnings("serial") // Hibernate does not serialize services.
final class MapperProvider extends AbstractDataSourceBasedMultiTenantConnectionProviderImpl<Object> {
    private static final String MAPPER = "hibernate.multi_tenant.schema_mapper";
    private static final String MAPPER_TYPE = "org.hibernate.context.spi.TenantSchemaMapper";
    private static final String CREDENTIALS = "hibernate.multi_tenant.credentials_mapper";

    private final DataSource source;
    private final Object mapper;
    private final ClassLoader loader;
    private volatile String poolsSchema;

    private MapperProvider(DataSource source, Object mapper, ClassLoader loader) {
        this.source = source;
        this.mapper = mapper;
        this.loader = loader;
    }

    static void replaceMapper(AbstractEntityManagerFactoryBean factory) {
        Map<String, Object> settings = factory.getJpaPropertyMap();
        ClassLoader loader = factory.getBeanClassLoader();
        if (settings.containsKey(MAPPER) && ClassUtils.isPresent(MAPPER_TYPE, loader) && factory.getDataSource() != null
                && !settings.containsKey(TenantProvider.SETTING) && !settings.containsKey(CREDENTIALS)) {
            settings.put(TenantProvider.SETTING, new MapperProvider(
                    factory.getDataSource(), TenantProvider.instantiate(settings.remove(MAPPER), loader), loader));
        }
    }

    @Override
    protected DataSource selectAnyDataSource() {
        return source;
    }

    @Override
    protected DataSource selectDataSource(Object tenant) {
        return source;
    }

    @Override
    public boolean supportsAggressiveRelease() {
        return false;
    }

    @Override
    public Connection getConnection(Object tenant) throws SQLException {
        String schema = (String) ReflectionUtils.invokeMethod(ClassUtils.getMethod(
                ClassUtils.resolveClassName(MAPPER_TYPE, loader), "schemaName", Object.class), mapper, tenant);
        Connection connection = source.getConnection();
        try {
            if (poolsSchema == null) {
                poolsSchema = connection.getSchema();
            }
            connection.setSchema(schema);
            return connection;
        } catch (SQLException | RuntimeException error) {
            connection.close();
            throw error;
        }
    }

    @Override
    public void releaseConnection(Object tenant, Connection connection) throws SQLException {
        try (connection) {
            connection.setSchema(poolsSchema);
        }
    }
}
