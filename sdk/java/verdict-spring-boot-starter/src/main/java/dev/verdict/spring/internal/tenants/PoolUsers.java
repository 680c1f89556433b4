package dev.verdict.spring.internal.tenants;

import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.SpringInternals;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.util.Collections;
import java.util.HashSet;
import java.util.Set;
import java.util.function.BooleanSupplier;
import java.util.function.Predicate;
import javax.sql.DataSource;

/**
 * Notices other users of the pools of a transaction. Without JTA they would get a connection of their own, with the
 * pool's schema. Here they share the transaction's, which must then leave its tenant.
 */
public final class PoolUsers implements Predicate<DataSource>, BooleanSupplier {
    private final TransactionSynchronizationRegistry registry;
    private final Set<DataSource> ofProviders = new HashSet<>();
    private final Set<DataSource> ofOthers = new HashSet<>();
    private final boolean knowsAllUsers;
    private int providerCalls;

    private PoolUsers(TransactionSynchronizationRegistry registry, boolean knowsAllUsers) {
        this.registry = registry;
        this.knowsAllUsers = knowsAllUsers;
    }

    /** Verdict's pools call the transaction's resource with this key. */
    public static void watch(TransactionSynchronizationRegistry registry, boolean knowsAllUsers) {
        if (registry.getResource(DataSource.class) == null) {
            registry.putResource(DataSource.class, new PoolUsers(registry, knowsAllUsers));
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

    /** Returns whether the connection is for a local transaction, and so has to stay outside of this one. */
    @Override
    public boolean getAsBoolean() {
        return providerCalls == 0 && SpringInternals.isBeginningLocalTransaction();
    }

    /** Returns whether the connection would be another than the transaction's without JTA. */
    @Override
    public boolean test(DataSource pool) {
        (providerCalls > 0 ? ofProviders : ofOthers).add(pool);
        if (providerCalls == 0 && ofProviders.contains(pool)) {
            TenantSwitch.resetAll(registry, false);
        }
        return knowsAllUsers && providerCalls == 0 && !SessionAnchor.isAcquiring();
    }
}
