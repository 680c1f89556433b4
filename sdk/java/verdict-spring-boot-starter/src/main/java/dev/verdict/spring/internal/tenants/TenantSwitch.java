package dev.verdict.spring.internal.tenants;

import jakarta.transaction.Synchronization;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.lang.System.Logger;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import org.springframework.transaction.TransactionSystemException;

/**
 * Points a transaction's connection at one tenant after another. Only the provider knows how, so a switch takes a
 * further handle from it. The handles that have statements stay open until the end.
 */
public final class TenantSwitch implements Synchronization {
    // Logging configurations use this name, which has no `internal`.
    private static final Logger LOG = System.getLogger("dev.verdict.spring.TenantSwitch");

    private final ConnectionSource provider;
    private final Map<Object, Connection> handles = new HashMap<>();
    private Object selected;
    private Connection further;
    private String setup;
    private Object selection;
    /** The sessions' own settings, with their tenants. */
    private final Map<KeptSettings, Object> users = new LinkedHashMap<>();
    private KeptSettings lastUser;

    private TenantSwitch(ConnectionSource provider) {
        this.provider = provider;
    }

    static TenantSwitch of(ConnectionSource provider) {
        return all(provider.manager.synchronizationRegistry()).computeIfAbsent(provider, TenantSwitch::new);
    }

    /** The wrappers that this transaction has used. */
    public static List<WrappedPool> listWrappers(TransactionSynchronizationRegistry registry) {
        return all(registry).keySet().stream().filter(WrappedPool.class::isInstance).map(WrappedPool.class::cast)
                .filter(each -> !each.isBare()).toList();
    }

    public static void resetAll(TransactionSynchronizationRegistry registry, boolean endsMethod) {
        try {
            for (TenantSwitch each : all(registry).values()) {
                if (endsMethod) {
                    each.undoLocalSettings();
                }
                each.reset();
            }
        } catch (SQLException | RuntimeException error) {
            if (!registry.getRollbackOnly()) {
                LOG.log(Logger.Level.ERROR, "rolling back, because a connection could not leave its tenant", error);
                registry.setRollbackOnly();
            }
        }
    }

    @SuppressWarnings("unchecked")
    private static Map<ConnectionSource, TenantSwitch> all(TransactionSynchronizationRegistry registry) {
        if (registry.getResource(TenantSwitch.class) == null) {
            registry.putResource(TenantSwitch.class, new HashMap<>());
        }
        return (Map<ConnectionSource, TenantSwitch>) registry.getResource(TenantSwitch.class);
    }

    Connection select(Object tenant) throws SQLException {
        if (!tenant.equals(selected)) {
            reset();
            Connection taken = provider.get(tenant);
            // Again if Hibernate flushes after this one's beforeCompletion.
            if (handles.isEmpty()) {
                provider.manager.synchronizationRegistry().registerInterposedSynchronization(this);
            }
            further = handles.putIfAbsent(tenant, taken) == null ? null : taken;
            selected = tenant;
            String now = ConnectionSource.readSetup(taken);
            // A provider may skip a setting that the connection still has.
            setup = setup != null && now.equals(SessionAnchor.resource(setup)) ? setup : now;
        }
        return handles.get(tenant);
    }

    /** Returns an object that is new after each call of the provider, and after another session. */
    Object use(KeptSettings user) {
        if (user != lastUser) {
            selection = new Object();
            lastUser = user;
            users.put(user, selected);
        }
        return selection;
    }

    private void undoLocalSettings() throws SQLException {
        for (Map.Entry<KeptSettings, Object> each : users.entrySet()) {
            if (each.getKey().mustUndo()) {
                each.getKey().undoLocal(select(each.getValue()));
            }
        }
    }

    /** Of the selected tenant. */
    String setup() {
        return setup;
    }

    private void leaveUser() throws SQLException {
        KeptSettings user = lastUser;
        lastUser = null;
        if (user != null && selected != null && !handles.get(selected).isClosed()) {
            user.refresh(handles.get(selected), false);
        }
    }

    void reset() throws SQLException {
        leaveUser();
        Object tenant = selected;
        Connection taken = further;
        selected = null;
        further = null;
        if (tenant != null) {
            provider.release(tenant, taken == null ? provider.get(tenant) : taken);
        }
    }

    private void releaseAll() throws SQLException {
        leaveUser();
        if (further != null) {
            reset();
        }
        selected = null;
        for (Object tenant : List.copyOf(handles.keySet())) {
            provider.release(tenant, handles.remove(tenant));
        }
    }

    @Override
    public void beforeCompletion() {
        try {
            for (Map.Entry<KeptSettings, Object> each : users.entrySet()) {
                each.getKey().redoLocal(handles.get(each.getValue()));
            }
            releaseAll();
        } catch (SQLException error) {
            throw new TransactionSystemException("could not release a connection: " + error.getMessage(), error);
        }
    }

    /** After a rollback, the pool has already reset or dropped the connection. */
    @Override
    public void afterCompletion(int status) {
        while (!handles.isEmpty()) {
            try {
                releaseAll();
            } catch (SQLException | RuntimeException error) {
                LOG.log(Logger.Level.DEBUG, "a tenant's connection was closed before its release", error);
            }
        }
    }
}
