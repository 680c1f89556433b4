package dev.verdict.jta;

import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.arjuna.ats.arjuna.common.arjPropertyManager;
import jakarta.jms.JMSException;
import jakarta.transaction.TransactionManager;
import java.sql.SQLException;
import org.junit.jupiter.api.Test;

/** Quarkus implements {@code @Transactional} with this manager. */
class OtherManagersTest extends ServersBase {
    @Test
    void workInATransactionOfNarayanaIsRefused() throws Exception {
        // It would open a port, and write its log into the working folder.
        arjPropertyManager.getCoordinatorEnvironmentBean().setTransactionStatusManagerEnable(false);
        TransactionManager narayana = com.arjuna.ats.jta.TransactionManager.transactionManager();
        narayana.begin();
        try (jakarta.jms.Connection broker = orders.createConnection()) {
            String text = assertThrows(SQLException.class, () -> add("bank", 1)).getMessage();
            assertTrue(text.contains("Quarkus") && text.contains("VerdictTransactionManager"), text);
            assertThrows(JMSException.class, broker::createSession);
            begin();
            add("bank", 2);
            manager.commit();
        } finally {
            narayana.rollback();
        }
        add("bank", 4);
        assertBalance(106, "bank");
    }
}
