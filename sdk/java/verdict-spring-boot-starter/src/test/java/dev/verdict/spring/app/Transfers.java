package dev.verdict.spring.app;

import jakarta.persistence.EntityManager;
import jakarta.persistence.PersistenceContext;
import javax.sql.DataSource;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jms.core.JmsTemplate;
import org.springframework.stereotype.Service;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;

/** Hibernate on the main data source, JDBC on a further one, and JMS. It knows nothing of Verdict. */
@Service
public class Transfers {
    @PersistenceContext
    private EntityManager bank;
    private final JdbcTemplate shop;
    private final JmsTemplate jms;

    Transfers(@Qualifier("shopDataSource") DataSource shop, JmsTemplate jms) {
        this.shop = new JdbcTemplate(shop);
        this.jms = jms;
    }

    /** Hibernate writes when the transaction commits. */
    @Transactional
    public void transfer(int account, long amount, Runnable last) {
        bank.find(Account.class, account).balance -= amount;
        shop.update("UPDATE account SET balance = balance + ? WHERE id = ?", amount, account);
        jms.convertAndSend("q" + account, "paid " + amount);
        last.run();
    }

    @Transactional(propagation = Propagation.REQUIRES_NEW)
    public void transferSeparately(int account, long amount) {
        transfer(account, amount, () -> { });
    }
}
