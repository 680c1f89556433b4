package dev.verdict.spring;

import dev.verdict.spring.internal.Libraries;
import dev.verdict.spring.internal.db.BoundConnections;
import dev.verdict.spring.internal.tenants.PoolUsers;
import dev.verdict.spring.internal.tenants.SessionAnchor;
import dev.verdict.spring.internal.tenants.TenantSwitch;
import jakarta.transaction.TransactionSynchronizationRegistry;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import org.springframework.core.Ordered;
import org.springframework.transaction.support.ResourceHolderSynchronization;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** What plain Spring Boot's manager would bind for a method and its listeners, even if the method uses no JPA. */
final class JpaScope implements TransactionSynchronization, Ordered {
    private final List<Object> ofApplication;
    /** Null unless the application has exactly one. */
    private final Object soleFactory;
    private final Set<Object> factories = new HashSet<>();
    /** Null unless the application has no JPA. */
    private TransactionJdbc withoutJpa;
    private final Map<Object, SessionAnchor> anchors = new HashMap<>();
    private Runnable releaseConnections = () -> { };
    private List<Runnable> unbindJdbc = List.of();
    private Map<Object, Object> suspendedJdbc = Map.of();

    JpaScope(List<Object> ofApplication) {
        this.ofApplication = ofApplication;
        soleFactory = ofApplication.size() == 1 ? ofApplication.get(0) : null;
        if (soleFactory != null) {
            factories.add(soleFactory);
        }
    }

    /** The tenant at the start of a transaction holds until its end. */
    void bindTenant(TransactionSynchronizationRegistry registry, DataAccess.Setup access) {
        PoolUsers.watch(registry, access.knowsAllUsers());
        if (access.pool() != null) {
            withoutJpa = new TransactionJdbc(access.pool(), access.routesEachStatement());
            withoutJpa.connect();
        }
        if (soleFactory != null && !SuspendedRequest.holds(soleFactory)) {
            boolean connects = Tenants.mayChooseAtConnect(soleFactory);
            if (connects || Tenants.current(soleFactory).isPresent()) {
                OpenInView.openInTransaction(soleFactory, connects);
            }
        }
        unbindJdbc = bindJdbc();
        if (Libraries.HAS_SPRING_JDBC) {
            BoundConnections.admitLocalManagers(registry);
        }
    }

    /** Two factories may have one data source, so the last binding is undone first. */
    private List<Runnable> bindJdbc() {
        List<Runnable> undos = new ArrayList<>();
        ofApplication.forEach(factory -> undos.add(0, TenantJdbc.bind(factory)));
        if (withoutJpa != null) {
            undos.add(withoutJpa.bind());
        }
        return undos;
    }

    boolean hasWrappedPool() {
        return withoutJpa != null;
    }

    void unbindTenant() {
        unbindJdbc.forEach(Runnable::run);
        unbindJdbc = List.of();
    }

    /** In a called service, whose connection goes on to the rest of the request. */
    void leaveTenant(TransactionSynchronizationRegistry registry) {
        unbindTenant();
        TenantSwitch.resetAll(registry, true);
    }

    @Override
    public int getOrder() {
        return HIGHEST_PRECEDENCE;
    }

    @Override
    public void suspend() {
        suspendedJdbc = Libraries.HAS_SPRING_JDBC ? BoundConnections.take() : Map.of();
    }

    @Override
    public void resume() {
        suspendedJdbc.forEach(TransactionSynchronizationManager::bindResource);
    }

    /** Before Spring unbinds the entity managers. */
    @Override
    public void beforeCompletion() {
        Map<Object, Object> holders = BoundEntityManagers.holders();
        if (Libraries.HAS_HIBERNATE && !holders.isEmpty()) {
            factories.addAll(holders.keySet());
            holders.forEach((factory, holder) -> Sessions.findAnchor(holder)
                    .ifPresent(anchor -> anchors.put(factory, anchor)));
            releaseConnections = Sessions.connectionReleaser(holders.values());
        }
    }

    Set<Object> factories() {
        return factories;
    }

    /** A session may still hold the connection of its ended transaction. */
    void releaseConnections() {
        try {
            releaseConnections.run();
        } catch (RuntimeException error) {
            // Spring would report the commit as a rollback.
            System.getLogger(JpaScope.class.getName())
                    .log(System.Logger.Level.WARNING, "a session could not release its connection", error);
        }
    }

    /** Returns what closes them. */
    List<Runnable> openForListeners() {
        List<Runnable> closes = new ArrayList<>();
        factories.forEach(factory -> closes.add(OpenInView.open(factory, anchors.get(factory))));
        closes.addAll(bindJdbc());
        return closes;
    }

    /** Whether one of them does more than to manage connections and entity managers. */
    static boolean haveListener(List<TransactionSynchronization> all) {
        return all.stream().anyMatch(each -> !(each instanceof ResourceHolderSynchronization
                || each instanceof JpaScope || each instanceof EntityManagersInListeners
                || each instanceof JoinedMethodStart || each instanceof JoinedMethodEnd
                || each.getClass().getName().startsWith("org.mybatis.spring.")
                || each.getClass().getName().startsWith("org.springframework.jdbc.")));
    }
}
