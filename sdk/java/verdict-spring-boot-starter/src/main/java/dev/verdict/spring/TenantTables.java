package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import jakarta.transaction.InvalidTransactionException;
import jakarta.transaction.Transaction;
import java.lang.System.Logger;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Arrays;
import java.util.HashSet;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import org.hibernate.Session;

/** Where each tenant's connections point, and which tables are there. It asks the database once for each tenant. */
final class TenantTables {
    record Schema(List<String> location, Set<String> tables) {
    }

    /** A tenant without tables may be about to get them, or be a placeholder that most transactions have. */
    private static final long EMPTY_NANOS = TimeUnit.SECONDS.toNanos(1);

    private final VerdictTransactionManager manager;
    /** By factory and tenant. */
    private final Map<List<Object>, Schema> schemas = new ConcurrentHashMap<>();
    private final Map<List<Object>, Long> foundEmptyAt = new ConcurrentHashMap<>();
    /** Most tenants have the same ones. */
    private final Map<Set<String>, Set<String>> distinctTables = new ConcurrentHashMap<>();

    TenantTables(VerdictTransactionManager manager) {
        this.manager = manager;
    }

    /** Empty for a tenant that has no tables yet. */
    Optional<Schema> find(Object factory, Object tenant) {
        List<Object> key = List.of(factory, tenant);
        if (!schemas.containsKey(key)) {
            long now = System.nanoTime();
            foundEmptyAt.values().removeIf(then -> now - then > EMPTY_NANOS);
            if (!foundEmptyAt.containsKey(key)) {
                readAlone(factory, tenant).ifPresentOrElse(
                        schema -> schemas.put(key, schema), () -> foundEmptyAt.put(key, System.nanoTime()));
            }
        }
        return Optional.ofNullable(schemas.get(key));
    }

    /** The provider would change the schema of the transaction's connection. */
    private Optional<Schema> readAlone(Object factory, Object tenant) {
        Transaction suspended = manager.suspend();
        Runnable restore = TenantJdbc.hideFromProvider();
        try (Session session = Tenants.openSession(factory, tenant)) {
            return Optional.of(session.doReturningWork(this::read)).filter(schema -> !schema.tables.isEmpty());
        } catch (RuntimeException error) {
            // Many resolvers return a placeholder for a thread without a tenant, which the provider does not know.
            System.getLogger(TenantTables.class.getName()).log(Logger.Level.DEBUG, "found no tenant's tables", error);
            return Optional.empty();
        } finally {
            restore.run();
            resume(suspended);
        }
    }

    private void resume(Transaction suspended) {
        try {
            if (suspended != null) {
                manager.resume(suspended);
            }
        } catch (InvalidTransactionException error) {
            throw new IllegalStateException(error);
        }
    }

    private Schema read(Connection connection) throws SQLException {
        List<String> location = locate(connection);
        String catalog = location.get(1);
        String schema = location.get(2);
        Set<String> tables = new HashSet<>();
        try (ResultSet rows = connection.getMetaData().getTables(catalog, schema, "%", null)) {
            while (rows.next()) {
                // The argument is a pattern, and null matches all schemas.
                if (Objects.equals(schema, rows.getString("TABLE_SCHEM"))) {
                    tables.add(rows.getString("TABLE_NAME").toLowerCase(Locale.ROOT));
                }
            }
        }
        return new Schema(location, distinctTables.computeIfAbsent(tables, same -> same));
    }

    /** The URL, the catalog and the schema. */
    static List<String> locate(Connection connection) throws SQLException {
        String url = connection.getMetaData().getURL();
        if (!url.startsWith("jdbc:mysql:") && !url.startsWith("jdbc:mariadb:")) {
            return Arrays.asList(url, connection.getCatalog(), connection.getSchema());
        }
        // MySQL's driver does not notice USE.
        try (Statement statement = connection.createStatement();
                ResultSet row = statement.executeQuery("SELECT database(), @@hostname, @@port")) {
            row.next();
            return Arrays.asList(row.getString(2) + ":" + row.getString(3), row.getString(1), null);
        }
    }
}
