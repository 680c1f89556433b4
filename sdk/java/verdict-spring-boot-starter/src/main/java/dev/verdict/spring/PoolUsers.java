package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.util.Collections;
import java.util.HashSet;
import java.util.Set;
import java.util.function.Consumer;
import javax.sql.DataSource;

/**
 * Notices other users of a pool from which a tenant's connection comes. Without JTA they would get a connection of
 * their own, with the pool's schema. Here they share the transaction's, which must then leave the tenant.
 */
final class PoolUsers implements Consumer<DataSource> {
    private final TransactionSynchronizationRegistry registry;
    private final Set<DataSource> ofProviders = new HashSet<>();
    private final Set<DataSource> ofOthers = new HashSet<>();
    private int providerCalls;

    private PoolUsers(TransactionSynchronizationRegistry registry) {
        this.registry = registry;
    }

    /** Verdict's pools call the transaction's resource with this key. */
    static void watch(TransactionSynchronizationRegistry registry) {
        if (registry.getResource(DataSource.class) == null) {
            registry.putResource(DataSource.class, new PoolUsers(registry));
        }
    }

    private static PoolUsers current(VerdictTransactionManager manager) {
        return manager.getTransaction() != null
                && manager.synchronizationRegistry().getResource(DataSource.class) instanceof PoolUsers users
                ? users : null;
    }

    static boolean shareATenantsConnection(VerdictTransactionManager manager) {
        PoolUsers users = current(manager);
        return users != null && !Collections.disjoint(users.ofProviders, users.ofOthers);
    }

    /** Returns what ends the provider's call. */
    static Runnable enterProvider(VerdictTransactionManager manager) {
        PoolUsers users = current(manager);
        if (users == null) {
            return () -> { };
        }
        users.providerCalls++;
        return () -> users.providerCalls--;
    }

    @Override
    public void accept(DataSource pool) {
        (providerCalls > 0 ? ofProviders : ofOthers).add(pool);
        if (providerCalls == 0 && ofProviders.contains(pool)) {
            TenantSwitch.resetAll(registry);
        }
    }
}
