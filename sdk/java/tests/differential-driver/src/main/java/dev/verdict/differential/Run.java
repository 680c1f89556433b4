package dev.verdict.differential;

import dev.verdict.differential.Request.Step;
import dev.verdict.jta.OutcomeUnknownException;
import jakarta.transaction.HeuristicMixedException;
import jakarta.transaction.SystemException;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import javax.sql.DataSource;

/** One run of a program: the steps that all stacks share, and the reply. */
abstract class Run {
    static final List<String> DATABASES = List.of("postgres", "mariadb", "mysql");

    @FunctionalInterface
    interface Work {
        void run(Connection connection) throws SQLException;
    }

    @FunctionalInterface
    interface Body {
        void run() throws Exception;
    }

    /** An error that the program raises itself. */
    static final class ApplicationError extends RuntimeException {
        private static final long serialVersionUID = 1L;
    }

    final Request request;
    final Pools pools;
    final Map<String, Object> reply = new HashMap<>();
    DataSource source;
    private final Map<String, List<Object>> records = new HashMap<>();
    private DataSource second;

    Run(Request request, Pools pools) {
        this.request = request;
        this.pools = pools;
    }

    /** Calls {@link #runBody} in a transaction, and returns if that has committed. */
    abstract void transact() throws Exception;

    /** Lends the transaction's connection, in the way of the library. */
    abstract void withConnection(Work work) throws SQLException;

    /** Runs a step that only some stacks have. */
    abstract void runOwnStep(Step step, String place) throws Exception;

    Map<String, Object> execute() throws Exception {
        try {
            second = request.isBranch() ? pools.second(request.second()) : null;
            source = request.isBranch() ? pools.verdict(request) : pools.hikari(request);
            transact();
            reply.put("outcome", "committed");
        } catch (Exception error) {
            recordFailure(error);
        }
        for (Request.Use use : request.afterwards()) {
            // A pool that was refused at its start has no next user.
            useAfterwards(source == null ? pools.hikari(request) : source, use);
        }
        reply.putAll(records);
        return reply;
    }

    private void recordFailure(Exception error) {
        String outcome = "rolled back";
        List<String> texts = new ArrayList<>();
        for (Throwable each = error; each != null; each = each.getCause()) {
            texts.add(each + " " + List.of(each.getSuppressed()));
            // JTA has no exception for a rollback that comes too late.
            boolean isLate = each instanceof IllegalStateException && each.toString().contains("may be committed")
                    || each instanceof SystemException && each.getSuppressed().length > 0;
            if (each instanceof HeuristicMixedException || isLate) {
                outcome = "mixed";
            } else if (each instanceof OutcomeUnknownException) {
                outcome = "unknown";
            }
        }
        reply.put("outcome", outcome);
        reply.put("error", String.join(": ", texts));
    }

    /** The recipe for JTA without Spring. */
    final void transactWithJta(Body body) throws Exception {
        pools.called.begin();
        try {
            body.run();
        } catch (Exception error) {
            pools.called.rollback();
            throw error;
        }
        pools.called.commit();
    }

    final void runBody() throws Exception {
        if (request.isBranch() && request.second().isFirst()) {
            writeSecond();
        }
        runProgram();
        if (request.isBranch() && !request.second().isFirst()) {
            writeSecond();
        }
        if (request.end().equals("rollback")) {
            throw new ApplicationError();
        }
    }

    void runProgram() throws Exception {
        Integer level = request.setup().isolationBy("connection");
        withConnection(connection -> {
            if (level != null) {
                connection.setTransactionIsolation(level);
            }
            if (request.setup().isReadOnlyBy("connection")) {
                connection.setReadOnly(true);
            }
        });
        runSteps(request.steps(), "saw");
    }

    private void writeSecond() throws SQLException {
        try (Connection connection = second.getConnection()) {
            if (request.setup().isReadOnlyBy("definition")) {
                // The definition holds for all branches, and this one has to write.
                connection.setReadOnly(false);
            }
            try (Statement statement = connection.createStatement()) {
                statement.execute(request.second().sql());
            }
        }
    }

    private void runSteps(List<Step> steps, String place) throws Exception {
        for (Step step : steps) {
            switch (step.action()) {
                case "sql" -> withConnection(connection -> runSql(connection, step, place));
                case "stream", "half_stream" -> withConnection(connection -> stream(connection, step, place));
                case "outside" -> runSql(pools.outside(request), step, place);
                case "commit" -> withConnection(Connection::commit);
                case "rollback" -> withConnection(Connection::rollback);
                case "cancel" -> withConnection(connection -> cancel(connection, step.text()));
                default -> runOwnStep(step, place);
            }
        }
    }

    /** Runs the steps of a hook or of a nested block. */
    final void runBlock(Step block, String place) {
        try {
            runSteps(block.steps(), place);
        } catch (Exception error) {
            throw new IllegalStateException(error);
        }
        if (block.fail()) {
            throw new ApplicationError();
        }
    }

    final void record(String place, Object value) {
        records.computeIfAbsent(place, absent -> new ArrayList<>()).add(value);
    }

    private void runSql(Connection connection, Step step, String place) throws SQLException {
        try (Statement statement = connection.createStatement()) {
            if (statement.execute(step.text()) && step.text().startsWith("SELECT")) {
                List<String> column = new ArrayList<>();
                for (ResultSet rows = statement.getResultSet(); rows.next();) {
                    column.add(rows.getString(1));
                }
                record(place, column);
            }
        } catch (SQLException error) {
            if (!step.ignore()) {
                throw error;
            }
            record(place, "error");
        }
    }

    private void stream(Connection connection, Step step, String place) throws SQLException {
        try (Statement statement = connection.createStatement()) {
            // MySQL's driver streams only with this value.
            statement.setFetchSize(request.database().kind().equals("mysql") ? Integer.MIN_VALUE : 1);
            List<String> column = new ArrayList<>();
            ResultSet rows = statement.executeQuery(step.text());
            while ((column.isEmpty() || step.action().equals("stream")) && rows.next()) {
                column.add(rows.getString(1));
            }
            record(place, column);
        }
    }

    private static void cancel(Connection connection, String slow) throws SQLException {
        try (Statement statement = connection.createStatement()) {
            CompletableFuture<Void> cancelled = CompletableFuture.runAsync(() -> {
                try {
                    statement.cancel();
                } catch (SQLException error) {
                    throw new IllegalStateException(error);
                }
            }, CompletableFuture.delayedExecutor(20, TimeUnit.MILLISECONDS));
            try {
                statement.execute(slow);
            } finally {
                cancelled.join();
            }
        }
        throw new ApplicationError();
    }

    private void useAfterwards(DataSource pool, Request.Use use) {
        try (Connection connection = pool.getConnection()) {
            if (use.begin()) {
                connection.setAutoCommit(false);
            }
            for (Step step : use.steps()) {
                runSql(connection, step, "afterwards");
            }
            if (use.end().equals("commit")) {
                connection.commit();
            } else if (use.end().equals("rollback")) {
                connection.rollback();
            }
        } catch (SQLException error) {
            record("afterwards", "error");
        }
    }
}
