package dev.verdict.program;

import java.util.List;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.support.TransactionTemplate;

/** Runs steps. In Spring, the library's own transaction and the SDK's are the same. */
class Steps {
    /** Ends the request with a status. */
    static final class Ended extends RuntimeException {
        private static final long serialVersionUID = 1L;

        final int status;

        Ended(int status) {
            this.status = status;
        }
    }

    private final JdbcTemplate jdbc;
    private final TransactionTemplate transaction;
    private final Caller caller;

    Steps(JdbcTemplate jdbc, TransactionTemplate transaction, Caller caller) {
        this.jdbc = jdbc;
        this.transaction = transaction;
        this.caller = caller;
    }

    void run(List<Step> steps) {
        for (Step step : steps) {
            try {
                run(step);
            } catch (RuntimeException error) {
                if (error instanceof Ended || !step.isCaught()) {
                    throw error;
                }
            }
        }
    }

    private void run(Step step) {
        if (step.sql() != null) {
            jdbc.update(step.sql());
        } else if (step.local() != null) {
            transaction.executeWithoutResult(status -> run(step.local()));
        } else if (step.atomic() != null) {
            transaction.executeWithoutResult(status -> run(step.atomic()));
        } else if (step.call() != null) {
            caller.callWithRetries(step);
        } else if (step.sleepMs() != null) {
            sleep(step.sleepMs());
        } else if (step.status() != null) {
            throw new Ended(step.status());
        } else {
            throw new IllegalStateException(step.fail());
        }
    }

    private static void sleep(int millis) {
        try {
            Thread.sleep(millis);
        } catch (InterruptedException interrupt) {
            throw new IllegalStateException(interrupt);
        }
    }
}
