package dev.verdict.spring.internal.db;

import dev.verdict.spring.internal.Proxies;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Predicate;
import java.util.function.Supplier;
import java.util.stream.Stream;
import org.springframework.aop.support.AopUtils;
import org.springframework.jdbc.datasource.ConnectionHandle;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** The connections that Spring's JDBC classes find in this thread. Loaded only if spring-jdbc is present. */
public final class BoundConnections {
    /** One that the starter has bound. */
    public interface Handle extends ConnectionHandle {
    }

    /** Looks to a library's own DataSourceTransactionManager like the holder of a transaction that it could join. */
    private static final class Holder extends ConnectionHolder {
        /** Null for a listener. */
        private TransactionSynchronizationRegistry registry;
        /** Such a manager unbinds the holder itself when it suspends the transaction. */
        private boolean isFoundByLocalManager;

        Holder(Handle handle) {
            super(handle);
        }

        private boolean hasTransaction() {
            return registry != null && registry.getTransactionKey() != null;
        }

        @Override
        protected boolean isTransactionActive() {
            isFoundByLocalManager = hasTransaction();
            return isFoundByLocalManager || super.isTransactionActive();
        }

        @Override
        public void setRollbackOnly() {
            if (hasTransaction()) {
                registry.setRollbackOnly();
            } else {
                super.setRollbackOnly();
            }
        }
    }

    private BoundConnections() {
    }

    /** Returns what undoes it. */
    public static Runnable bind(Object source, Handle handle) {
        Object outer = TransactionSynchronizationManager.unbindResourceIfPossible(source);
        TransactionSynchronizationManager.bindResource(source, new Holder(handle));
        return () -> {
            TransactionSynchronizationManager.unbindResourceIfPossible(source);
            if (outer != null) {
                TransactionSynchronizationManager.bindResource(source, outer);
            }
        };
    }

    /** A local transaction manager then joins the thread's transaction, or gets a connection of its own. */
    public static void admitLocalManagers(TransactionSynchronizationRegistry registry) {
        holders().forEach(each -> each.registry = registry);
    }

    /** Call it before the starter's manager may suspend the transaction. */
    public static void forgetLocalManagers() {
        holders().forEach(each -> each.isFoundByLocalManager = false);
    }

    private static Stream<Holder> holders() {
        return TransactionSynchronizationManager.getResourceMap().values().stream().filter(Holder.class::isInstance)
                .map(Holder.class::cast);
    }

    /** Where its handle is not bound, the connection would work in another transaction, or commit by itself. */
    public static Connection lend(Object source, Handle handle, Supplier<Connection> target) {
        return Proxies.of(Connection.class, (method, arguments) -> {
            if (Statement.class.isAssignableFrom(method.getReturnType())
                    && !(TransactionSynchronizationManager.getResource(source) instanceof ConnectionHolder holder
                            && holder.getConnectionHandle() == handle)) {
                throw new SQLException("the connection belongs to a transaction that is suspended, has ended, or runs "
                        + "in another thread: take another", "25000");
            }
            return AopUtils.invokeJoinpointUsingReflection(target.get(), method, arguments);
        });
    }

    /** Unbinds the starter's, and returns them by their data sources. */
    public static Map<Object, Object> take() {
        return take(holder -> holder instanceof Holder own && !own.isFoundByLocalManager);
    }

    private static Map<Object, Object> take(Predicate<ConnectionHolder> isWanted) {
        Map<Object, Object> holders = new HashMap<>(TransactionSynchronizationManager.getResourceMap());
        holders.values().removeIf(each -> !(each instanceof ConnectionHolder holder && isWanted.test(holder)));
        holders.keySet().forEach(TransactionSynchronizationManager::unbindResource);
        return holders;
    }

    /** A provider that asks Spring for a connection needs one from the pool. Returns what undoes it. */
    public static Runnable hideFromProvider() {
        Map<Object, Object> holders = take(holder -> true);
        if (!TransactionSynchronizationManager.isSynchronizationActive()) {
            return () -> holders.forEach(TransactionSynchronizationManager::bindResource);
        }
        List<TransactionSynchronization> callbacks = TransactionSynchronizationManager.getSynchronizations();
        TransactionSynchronizationManager.clearSynchronization();
        return () -> {
            TransactionSynchronizationManager.initSynchronization();
            callbacks.forEach(TransactionSynchronizationManager::registerSynchronization);
            holders.forEach(TransactionSynchronizationManager::bindResource);
        };
    }
}
