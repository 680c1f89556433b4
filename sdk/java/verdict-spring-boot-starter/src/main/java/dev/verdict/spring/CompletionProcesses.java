package dev.verdict.spring;

import java.util.List;
import java.util.Queue;
import org.hibernate.LockMode;
import org.hibernate.action.spi.AfterTransactionCompletionProcess;
import org.hibernate.engine.spi.ActionQueue;
import org.hibernate.engine.spi.SessionImplementor;
import org.springframework.beans.DirectFieldAccessor;

/** The work that Hibernate saves for the end of a transaction. It has no API to run a part of it. */
final class CompletionProcesses {
    private static final String ENVERS = "org.hibernate.envers.";
    private static final String VERSIONS = "org.hibernate.action.internal.";

    private CompletionProcesses() {
    }

    /**
     * Checks and raises versions, and ends Envers' revision. Other libraries, such as Hibernate Search, register once
     * for a transaction, and would miss the session's later work.
     */
    static void runRepeatable(SessionImplementor session) {
        if (session.getActionQueue().hasBeforeTransactionActions()) {
            runRepeatable(session, session.getActionQueue());
        }
        // Hibernate skips a lock that it has already, and with it the next method's check or increment.
        for (var entry : session.getPersistenceContextInternal().reentrantSafeEntityEntries()) {
            entry.getValue().setLockMode(LockMode.NONE);
        }
    }

    private static void runRepeatable(SessionImplementor session, ActionQueue actions) {
        Queue<Object> before = queue(actions, "beforeTransactionProcesses");
        List<Object> others = before.stream().filter(each -> !isIn(VERSIONS, each) && !isIn(ENVERS, each)).toList();
        before.removeAll(others);
        try {
            actions.beforeTransactionCompletion();
        } finally {
            before.addAll(others);
        }
        if (actions.hasAfterTransactionActions()) {
            Queue<Object> after = queue(actions, "afterTransactionProcesses");
            // Envers only forgets its revision there, whatever the outcome.
            for (Object each : after.stream().filter(process -> isIn(ENVERS, process)).toList()) {
                after.remove(each);
                ((AfterTransactionCompletionProcess) each).doAfterTransactionCompletion(true, session);
            }
        }
    }

    private static boolean isIn(String prefix, Object process) {
        return process.getClass().getName().startsWith(prefix);
    }

    @SuppressWarnings("unchecked")
    private static Queue<Object> queue(ActionQueue actions, String name) {
        DirectFieldAccessor fields = new DirectFieldAccessor(actions);
        // Hibernate 7 has moved the queues.
        String path = fields.isReadableProperty(name) ? name : "transactionCompletionCallbacks." + name;
        return (Queue<Object>) fields.getPropertyValue(path + ".processes");
    }
}
