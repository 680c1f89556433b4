package dev.verdict.program;

import dev.verdict.program.credits.Credit;
import dev.verdict.program.debits.Debit;
import io.quarkus.agroal.runtime.AgroalDataSourceUtil;
import io.quarkus.hibernate.orm.PersistenceUnit;
import io.quarkus.narayana.jta.QuarkusTransaction;
import jakarta.enterprise.context.ApplicationScoped;
import jakarta.enterprise.event.Event;
import jakarta.enterprise.inject.Instance;
import jakarta.inject.Inject;
import jakarta.persistence.EntityManager;
import jakarta.transaction.TransactionManager;
import jakarta.transaction.Transactional;
import jakarta.ws.rs.WebApplicationException;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.List;
import java.util.Objects;
import javax.sql.DataSource;
import javax.sql.XAConnection;
import org.eclipse.microprofile.config.inject.ConfigProperty;
import org.eclipse.microprofile.context.ManagedExecutor;
import org.postgresql.xa.PGXADataSource;

/** Runs steps, as code does that knows nothing of Verdict. */
@ApplicationScoped
public class Steps {
    /** Ends the request with a status. */
    private static final class Ended extends WebApplicationException {
        Ended(int status) {
            super(status);
        }
    }

    @ConfigProperty(name = "program.source", defaultValue = "<default>")
    String ownSource;
    @Inject
    Instance<EntityManager> debits;
    @Inject
    @PersistenceUnit("mariadb")
    Instance<EntityManager> credits;
    @Inject
    Event<Observers.Note> events;
    @Inject
    ManagedExecutor executor;
    @Inject
    TransactionManager narayana;
    @Inject
    Caller caller;

    public void run(List<Step> steps) {
        for (Step step : steps) {
            try {
                run(step);
            } catch (Ended ended) {
                throw ended;
            } catch (Exception error) {
                if (!step.isCaught()) {
                    throw new IllegalStateException("a step has failed", error);
                }
            }
        }
    }

    @Transactional
    public void runInTransaction(List<Step> steps) {
        run(steps);
    }

    @Transactional(Transactional.TxType.REQUIRES_NEW)
    public void runIndependently(List<Step> steps) {
        run(steps);
    }

    public DataSource find(String source) {
        return AgroalDataSourceUtil.dataSourceInstance(Objects.requireNonNullElse(source, ownSource)).get();
    }

    private void run(Step step) throws Exception {
        if (step.foreign() != null) {
            runInNarayanasOwnBranch(step);
        } else if (step.sql() != null) {
            execute(find(step.source()).getConnection(), step.sql());
        } else if (step.early() != null) {
            execute(QuarkusTransaction.suspendingExisting().call(find(null)::getConnection), step.early());
        } else if (step.debit() != null) {
            Debit debit = new Debit();
            debit.tag = step.debit();
            debits.get().persist(debit);
        } else if (step.credit() != null) {
            Credit credit = new Credit();
            credit.tag = step.credit();
            credits.get().persist(credit);
        } else if (step.event() != null) {
            events.fire(new Observers.Note(step.event()));
        } else if (step.local() != null || step.atomic() != null) {
            runInTransaction(Objects.requireNonNullElse(step.local(), step.atomic()));
        } else if (step.independent() != null) {
            runIndependently(step.independent());
        } else if (step.outside() != null) {
            QuarkusTransaction.suspendingExisting().run(() -> run(step.outside()));
        } else if (step.parallel() != null) {
            executor.runAsync(() -> run(step.parallel())).join();
        } else if (step.call() != null || step.guarded() != null) {
            caller.call(step);
        } else if (step.grpc() != null) {
            caller.checkHealth(step.grpc());
        } else if (step.sleepMs() != null) {
            Thread.sleep(step.sleepMs());
        } else if (step.status() != null) {
            throw new Ended(step.status());
        } else {
            throw new IllegalStateException(step.fail());
        }
    }

    private void runInNarayanasOwnBranch(Step step) throws Exception {
        PGXADataSource driver = new PGXADataSource();
        driver.setUrl(step.foreign());
        XAConnection session = driver.getXAConnection();
        Connection connection = session.getConnection();
        narayana.getTransaction().enlistResource(session.getXAResource());
        connection.createStatement().execute(step.sql());
    }

    private static void execute(Connection taken, String sql) throws SQLException {
        try (taken; Statement statement = taken.createStatement()) {
            statement.execute(sql);
        }
    }
}
