package dev.verdict.differential;

import dev.verdict.differential.Request.Step;
import dev.verdict.jta.VerdictTransactionManager;
import jakarta.transaction.Status;
import jakarta.transaction.Synchronization;
import jakarta.transaction.TransactionManager;
import jakarta.transaction.UserTransaction;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import javax.sql.DataSource;
import org.hibernate.Session;
import org.hibernate.SessionFactory;
import org.hibernate.Transaction;
import org.hibernate.cfg.AvailableSettings;
import org.hibernate.cfg.Configuration;
import org.hibernate.engine.transaction.jta.platform.internal.AbstractJtaPlatform;
import org.springframework.jdbc.datasource.DelegatingDataSource;

/** Hibernate's session, with its own transaction or with JTA. */
final class HibernateRun extends Run {
    static final Map<String, Object> ABILITIES = Map.of("databases", DATABASES, "flags", List.of("guard"),
            "steps", List.of("put", "before_commit", "after_commit", "after_rollback", "commit", "rollback", "cancel",
                    "stream", "half_stream"),
            "isolation", List.of("connection", "pool"), "read_only", List.of("connection"));

    /** A factory is slow to build, so the pools of one database share it. */
    static final class Factories {
        private final Map<List<Object>, SessionFactory> built = new HashMap<>();
        private final DelegatingDataSource current = new DelegatingDataSource();
        private final VerdictTransactionManager manager;

        Factories(VerdictTransactionManager manager) {
            this.manager = manager;
        }

        Session openSession(Request request, DataSource pool) {
            current.setTargetDataSource(pool);
            return built.computeIfAbsent(List.of(request.database().kind(), request.isBranch()),
                    absent -> build(request)).openSession();
        }

        private SessionFactory build(Request request) {
            Configuration settings = new Configuration().addAnnotatedClass(Item.class);
            settings.getProperties().put(AvailableSettings.JAKARTA_NON_JTA_DATASOURCE, current);
            if (request.isBranch()) {
                settings.setProperty(AvailableSettings.TRANSACTION_COORDINATOR_STRATEGY, "jta");
                settings.getProperties().put(AvailableSettings.JTA_PLATFORM, new Platform(manager));
            }
            return settings.buildSessionFactory();
        }
    }

    private static final class Platform extends AbstractJtaPlatform {
        private static final long serialVersionUID = 1L;

        private final transient VerdictTransactionManager manager;

        Platform(VerdictTransactionManager manager) {
            this.manager = manager;
        }

        @Override
        protected TransactionManager locateTransactionManager() {
            return manager;
        }

        @Override
        protected UserTransaction locateUserTransaction() {
            return manager;
        }
    }

    private final Factories factories;
    private Session session;

    HibernateRun(Request request, Pools pools, Factories factories) {
        super(request, pools);
        this.factories = factories;
    }

    @Override
    void transact() throws Exception {
        try (Session own = factories.openSession(request, source)) {
            session = own;
            if (request.isBranch()) {
                transactWithJta(() -> {
                    own.joinTransaction();
                    runBody();
                });
                return;
            }
            Transaction transaction = own.beginTransaction();
            try {
                runBody();
                transaction.commit();
            } catch (Exception error) {
                transaction.rollback();
                throw error;
            }
        }
    }

    @Override
    void withConnection(Work work) {
        session.doWork(work::run);
    }

    @Override
    void runOwnStep(Step step, String place) {
        if (step.action().equals("put")) {
            session.persist(new Item(request.run(), step.n()));
            return;
        }
        session.getTransaction().registerSynchronization(new Synchronization() {
            @Override
            public void beforeCompletion() {
                if (step.action().equals("before_commit")) {
                    runBlock(step, step.action());
                    // Hibernate has flushed before it calls its synchronizations.
                    session.flush();
                }
            }

            @Override
            public void afterCompletion(int status) {
                if (step.action().equals(status == Status.STATUS_COMMITTED ? "after_commit" : "after_rollback")) {
                    runBlock(step, step.action());
                }
            }
        });
    }
}
