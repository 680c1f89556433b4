package dev.verdict.spring.app;

import javax.sql.DataSource;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Service;
import org.springframework.transaction.annotation.Isolation;
import org.springframework.transaction.annotation.Transactional;

/** The README prints its method. */
@Service
public class Payments {
    private final JdbcTemplate bank;
    private final JdbcTemplate shop;

    Payments(DataSource bank, @Qualifier("shopDataSource") DataSource shop) {
        this.bank = new JdbcTemplate(bank);
        this.shop = new JdbcTemplate(shop);
    }

    @Transactional(isolation = Isolation.SERIALIZABLE)
    public void pay(String key, int account, long amount) {
        if (bank.update("INSERT INTO payment (key) VALUES (?) ON CONFLICT DO NOTHING", key) == 1) {
            bank.update("UPDATE account SET balance = balance - ? WHERE id = ?", amount, account);
            shop.update("UPDATE account SET balance = balance + ? WHERE id = ?", amount, account);
        }
    }
}
