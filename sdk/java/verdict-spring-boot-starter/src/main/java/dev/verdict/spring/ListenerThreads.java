package dev.verdict.spring;

import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.spring.internal.JpaFactories;
import dev.verdict.spring.internal.Libraries;
import dev.verdict.spring.internal.db.RoutingKeys;
import dev.verdict.spring.internal.tenants.TenantSwitch;
import dev.verdict.spring.internal.tenants.WrappedPool;
import jakarta.transaction.InvalidTransactionException;
import jakarta.transaction.Transaction;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;
import javax.sql.DataSource;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.core.task.TaskDecorator;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.function.SingletonSupplier;

/** Takes a request's thread-local state to the thread in which a called service runs its listeners. */
final class ListenerThreads {
    private static final String LOST_TENANT = "listeners and caches wait for the caller's outcome in another thread, "
            + "which would lack the request's tenant or routing key: add a TaskDecorator bean that passes it on";

    private final JpaFactories factories;
    private final Supplier<List<TaskDecorator>> decorators;
    private final Supplier<List<DataSource>> routers;

    ListenerThreads(JpaFactories factories, ListableBeanFactory beans) {
        this.factories = factories;
        decorators = SingletonSupplier.of(() -> beans.getBeanProvider(TaskDecorator.class).orderedStream().toList());
        routers = SingletonSupplier.of(() -> beans.getBeansOfType(DataSource.class, false, true).values().stream()
                .filter(each -> Libraries.HAS_SPRING_JDBC)
                .flatMap(each -> RoutingKeys.findRouter(each).stream()).toList());
    }

    /** Tries it out, while the request can still be refused. */
    void requireTenantsToFollow() {
        Map<Object, Object> tenants = tenants();
        if (!tenants.isEmpty()) {
            requireElsewhere(() -> areCurrent(tenants));
        }
    }

    /**
     * Wrappers show their tenant only on a connection. The trial uses that of the transaction, as the
     * pool may have no other, and leaves it without a tenant. So call it after a method's last statement.
     */
    void requireWrappersToFollow(TransactionSynchronizationRegistry registry) {
        for (WrappedPool pool : TenantSwitch.listWrappers(registry)) {
            String setup = pool.probe();
            // The request has no tenant to pass on. A failed transaction cannot tell.
            if (setup.isEmpty() && !registry.getRollbackOnly()) {
                continue;
            }
            Transaction request = pool.manager.suspend();
            try {
                requireElsewhere(() -> {
                    resume(pool.manager, request);
                    TransactionSynchronizationManager.setActualTransactionActive(true);
                    try {
                        return !setup.isEmpty() && setup.equals(pool.probe());
                    } finally {
                        pool.manager.suspend();
                    }
                });
            } finally {
                resume(pool.manager, request);
            }
        }
    }

    private static void resume(VerdictTransactionManager manager, Transaction transaction) {
        try {
            manager.resume(transaction);
        } catch (InvalidTransactionException error) {
            throw new IllegalStateException(error);
        }
    }

    void requireElsewhere(BooleanSupplier condition) {
        AtomicBoolean holds = new AtomicBoolean();
        Throwable failure = CompletableFuture.runAsync(decorate(() -> holds.set(condition.getAsBoolean())),
                probe -> new Thread(null, probe, "verdict-tenant-check", 0, false).start())
                .handle((done, error) -> error).join();
        if (!holds.get()) {
            throw new IllegalStateException(LOST_TENANT, failure);
        }
    }

    Runnable prepare(Runnable listeners) {
        Map<Object, Object> tenants = tenants();
        return decorate(() -> {
            if (!areCurrent(tenants)) {
                throw new IllegalStateException("skipped a request's listeners or caches; " + LOST_TENANT);
            }
            listeners.run();
        });
    }

    private Runnable decorate(Runnable task) {
        Runnable decorated = task;
        for (TaskDecorator each : decorators.get()) {
            decorated = each.decorate(decorated);
        }
        return decorated;
    }

    private boolean areCurrent(Map<Object, Object> tenants) {
        return tenants().entrySet().containsAll(tenants.entrySet());
    }

    /** By the factories and routers that use them. */
    Map<Object, Object> tenants() {
        Map<Object, Object> tenants = new HashMap<>();
        factories.all().forEach(each -> Tenants.current(each).ifPresent(tenant -> tenants.put(each, tenant)));
        routers.get().forEach(each -> RoutingKeys.current(each).ifPresent(key -> tenants.put(each, key)));
        return tenants;
    }
}
