package dev.verdict.spring.internal.tenants;

import dev.verdict.jta.VerdictTransactionManager;
import jakarta.transaction.Transaction;
import java.sql.SQLException;
import java.util.function.BooleanSupplier;

/**
 * Where a session's first connection pointed. In plain Spring Boot the session would keep that connection. Under JTA it
 * needs another for each transaction, and the application may by then point it at another tenant.
 */
public final class SessionAnchor {
    /** Hibernate does not tell a provider which session asks for a connection. */
    private static final ThreadLocal<SessionAnchor> ACQUIRING = new ThreadLocal<>();

    final KeptSettings kept;
    /** The transaction in which the session has last worked, or null. */
    volatile Transaction home;
    private final VerdictTransactionManager manager;
    /** False if the application lets Hibernate release connections after each transaction. */
    private final boolean outlivesTransactions;
    private Object transaction;
    private String setup;
    private Boolean isReadOnly;

    public SessionAnchor(VerdictTransactionManager manager, boolean outlivesTransactions) {
        this.manager = manager;
        this.outlivesTransactions = outlivesTransactions;
        kept = new KeptSettings(manager);
    }

    /** For a session that stands in for a closed one. */
    public void follow(SessionAnchor closed) {
        setup = closed.setup;
        isReadOnly = closed.isReadOnly;
        kept.addAll(closed.kept);
    }

    public void startAcquiring() {
        ACQUIRING.set(this);
    }

    static boolean isAcquiring() {
        return ACQUIRING.get() != null;
    }

    /** Null for a connection that is for no session. */
    public static SessionAnchor takeAcquiring() {
        SessionAnchor anchor = ACQUIRING.get();
        ACQUIRING.remove();
        return anchor;
    }

    private void forgetEndedTransaction() {
        if (!outlivesTransactions && (transaction == null || transaction != manager.getTransaction())) {
            transaction = manager.getTransaction();
            setup = null;
            isReadOnly = null;
            kept.clear();
        }
    }

    /** Returns the first answer. */
    boolean chooseReadOnly(boolean now) {
        forgetEndedTransaction();
        isReadOnly = isReadOnly == null ? now : isReadOnly;
        return isReadOnly;
    }

    /** A session that reads from a replica may get another each time. */
    void check(String now, BooleanSupplier isTrusted) throws SQLException {
        forgetEndedTransaction();
        if (setup == null || setup.equals(now) || isTrusted.getAsBoolean()) {
            setup = now;
        } else if (!Boolean.TRUE.equals(isReadOnly) || resource(setup).equals(resource(now))) {
            throw new SQLException("the transaction or entity manager began to work for one tenant, and its data "
                    + "source now gives it the connection of another: use it before the thread changes its tenant, and "
                    + "use REQUIRES_NEW within a transaction, or spring.jpa.open-in-view=false, for the other",
                    "25000");
        }
    }

    static String resource(String setup) {
        return setup.substring(0, setup.indexOf(':') + 1);
    }
}
