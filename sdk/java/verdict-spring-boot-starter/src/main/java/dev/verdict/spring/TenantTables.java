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
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import org.hibernate.Session;

/** Where each tenant's connections point, and which tables are there. */
final class TenantTables {
    record Schema(List<String> location, Set<String> tables) {
    }

    private record Known(Schema schema, long until) {
    }

    private static final long LIFETIME_NANOS = TimeUnit.MINUTES.toNanos(1);
    /** A tenant without tables may be about to get them, or be a placeholder that most transactions have. */
    private static final long EMPTY_LIFETIME_NANOS = TimeUnit.SECONDS.toNanos(1);

    private final VerdictTransactionManager manager;
    /** By factory and tenant. */
    private final Map<List<Object>, Known> schemas = new ConcurrentHashMap<>();
    /** Most tenants have the same ones. */
    private final Map<Set<String>, Set<String>> distinctTables = new ConcurrentHashMap<>();

    TenantTables(VerdictTransactionManager manager) {
        this.manager = manager;
    }

    /** Reading takes a connection, so a transaction that has one does not renew what is known. */
    Schema find(Object factory, Object tenant, boolean renews) {
        List<Object> key = List.of(factory, tenant);
        Known known = schemas.get(key);
        if (known == null || renews && System.nanoTime() - known.until > 0) {
            Schema schema = readAlone(factory, tenant);
            long now = System.nanoTime();
            boolean isEmpty = schema.tables.isEmpty() || schema.location.isEmpty();
            known = new Known(schema, now + (isEmpty ? EMPTY_LIFETIME_NANOS : LIFETIME_NANOS));
            schemas.values().removeIf(each -> now - each.until > LIFETIME_NANOS);
            schemas.put(key, known);
        }
        return known.schema;
    }

    /** The provider would change the schema of the transaction's connection. */
    private Schema readAlone(Object factory, Object tenant) {
        Transaction suspended = manager.suspend();
        Runnable restore = TenantJdbc.hideFromProvider();
        try (Session session = Tenants.openSession(factory, tenant)) {
            return session.doReturningWork(this::read);
        } catch (RuntimeException error) {
            // Many resolvers return a placeholder for a thread without a tenant, which the provider does not know.
            System.getLogger(TenantTables.class.getName()).log(Logger.Level.DEBUG, "found no tenant's tables", error);
            return new Schema(List.of(), listMapped(factory));
        } finally {
            restore.run();
            resume(suspended);
        }
    }

    private static Set<String> listMapped(Object factory) {
        Set<String> tables = new HashSet<>();
        Sessions.unwrapJta(factory).orElseThrow().getMappingMetamodel().forEachEntityDescriptor(
                entity -> entity.visitQuerySpaces(
                        name -> tables.add(name.replaceAll("[\"`]", "").toLowerCase(Locale.ROOT))));
        return tables;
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
