package dev.verdict.scenarios;

import com.arjuna.ats.arjuna.common.arjPropertyManager;
import dev.verdict.Verdict;
import dev.verdict.jta.VerdictTransactionManager;
import dev.verdict.quarkus.internal.NarayanaHost;
import dev.verdict.quarkus.internal.NoLog;
import jakarta.transaction.TransactionManager;

/** Verdict's manager, and the one that the application calls. With {@code -Dquarkus=true}, that is Narayana. */
record Managers(VerdictTransactionManager verdict, TransactionManager called) {
    static Managers start(Verdict client) {
        VerdictTransactionManager.Builder settings = VerdictTransactionManager.builder(client);
        if (Boolean.getBoolean("quarkus")) {
            // Narayana would open a port, and write its log into the working folder.
            arjPropertyManager.getCoordinatorEnvironmentBean().setTransactionStatusManagerEnable(false);
            NoLog.install();
            return new Managers(new NarayanaHost(settings).manager(),
                    com.arjuna.ats.jta.TransactionManager.transactionManager());
        }
        VerdictTransactionManager manager = settings.build();
        return new Managers(manager, manager);
    }
}
