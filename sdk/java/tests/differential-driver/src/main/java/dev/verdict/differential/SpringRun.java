package dev.verdict.differential;

import dev.verdict.differential.Request.Step;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import javax.sql.DataSource;
import org.springframework.jdbc.core.ConnectionCallback;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.jdbc.datasource.IsolationLevelDataSourceAdapter;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/** TransactionTemplate and JdbcTemplate. */
class SpringRun extends Run {
    static final Map<String, Object> ABILITIES = Map.of("databases", DATABASES, "flags", List.of("guard"),
            "steps", List.of("nested", "before_commit", "after_commit", "after_rollback", "commit", "rollback", "close",
                    "cancel", "stream", "half_stream"),
            "isolation", List.of("definition", "adapter", "connection", "pool"),
            "read_only", List.of("definition", "connection"));

    private PlatformTransactionManager manager;
    private DataSource used;

    SpringRun(Request request, Pools pools, PlatformTransactionManager jta) {
        super(request, pools);
        manager = jta;
    }

    @Override
    void transact() {
        used = source;
        Integer adapted = request.setup().isolationBy("adapter");
        if (adapted != null) {
            IsolationLevelDataSourceAdapter adapter = new IsolationLevelDataSourceAdapter();
            adapter.setTargetDataSource(source);
            adapter.setIsolationLevel(adapted);
            used = adapter;
        }
        if (!request.isBranch()) {
            manager = new DataSourceTransactionManager(used);
        }
        runInTransaction(this::runBody);
    }

    final void runInTransaction(Body body) {
        TransactionTemplate template = new TransactionTemplate(manager);
        template.setIsolationLevel(Objects.requireNonNullElse(request.setup().isolationBy("definition"),
                TransactionDefinition.ISOLATION_DEFAULT));
        template.setReadOnly(request.setup().isReadOnlyBy("definition"));
        template.executeWithoutResult(status -> {
            try {
                body.run();
            } catch (Exception error) {
                throw new IllegalStateException(error);
            }
        });
    }

    @Override
    void withConnection(Work work) {
        new JdbcTemplate(used).execute((ConnectionCallback<Void>) connection -> {
            work.run(connection);
            return null;
        });
    }

    @Override
    void runOwnStep(Step step, String place) {
        switch (step.action()) {
            case "close" -> DataSourceUtils.releaseConnection(DataSourceUtils.getConnection(used), used);
            case "nested" -> runNested(step, place);
            default -> TransactionSynchronizationManager.registerSynchronization(new Hook(step));
        }
    }

    private void runNested(Step step, String place) {
        TransactionTemplate nested = new TransactionTemplate(manager);
        nested.setPropagationBehavior(TransactionDefinition.PROPAGATION_NESTED);
        try {
            nested.executeWithoutResult(status -> runBlock(step, place));
        } catch (RuntimeException error) {
            record(place, "error");
        }
    }

    private final class Hook implements TransactionSynchronization {
        private final Step step;

        Hook(Step step) {
            this.step = step;
        }

        private void runAt(String moment) {
            if (step.action().equals(moment)) {
                runBlock(step, moment);
            }
        }

        @Override
        public void beforeCommit(boolean isReadOnly) {
            runAt("before_commit");
        }

        @Override
        public void afterCommit() {
            runAt("after_commit");
        }

        @Override
        public void afterCompletion(int status) {
            // Spring reports STATUS_UNKNOWN when the driver's own commit is refused.
            if (status != STATUS_COMMITTED) {
                runAt("after_rollback");
            }
        }
    }
}
