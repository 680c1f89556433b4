package dev.verdict.differential;

import dev.verdict.differential.Request.Step;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.util.List;
import java.util.Map;

/** Plain JDBC. */
class JdbcRun extends Run {
    static final Map<String, Object> ABILITIES = Map.of("databases", DATABASES, "flags", List.of("guard"),
            "steps", List.of("nested", "commit", "rollback", "close", "cancel", "stream", "half_stream"),
            "isolation", List.of("connection", "pool"), "read_only", List.of("connection"));

    private Connection connection;

    JdbcRun(Request request, Pools pools) {
        super(request, pools);
    }

    @Override
    void transact() throws Exception {
        if (request.isBranch()) {
            transactWithJta(() -> {
                try {
                    runBody();
                } finally {
                    closeHandle();
                }
            });
            return;
        }
        try (Connection own = source.getConnection()) {
            connection = own;
            own.setAutoCommit(false);
            try {
                runBody();
                own.commit();
            } catch (Exception error) {
                own.rollback();
                throw error;
            }
        }
    }

    @Override
    final void withConnection(Work work) throws SQLException {
        if (connection == null) {
            connection = source.getConnection();
        }
        work.run(connection);
    }

    /** With JTA a program closes its connection before the commit. Natively it has to keep it until then. */
    private void closeHandle() throws SQLException {
        if (request.isBranch() && connection != null) {
            connection.close();
            connection = null;
        }
    }

    @Override
    void runOwnStep(Step step, String place) throws Exception {
        switch (step.action()) {
            case "close" -> closeHandle();
            case "nested" -> withConnection(own -> {
                Savepoint savepoint = own.setSavepoint();
                try {
                    runBlock(step, place);
                    own.releaseSavepoint(savepoint);
                } catch (RuntimeException error) {
                    own.rollback(savepoint);
                    record(place, "error");
                }
            });
            default -> throw new AssertionError(step);
        }
    }
}
