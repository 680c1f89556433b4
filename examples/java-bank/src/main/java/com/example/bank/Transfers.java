package com.example.bank;

import javax.sql.DataSource;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.http.HttpStatus;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jms.core.JmsTemplate;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.server.ResponseStatusException;

/** Moves money from a customer's account at the bank to their account at the shop, and announces the payment. */
@RestController
class Transfers {
    private final Accounts accounts;
    private final JmsTemplate jms;
    private final JdbcTemplate shop;

    Transfers(Accounts accounts, JmsTemplate jms, @Qualifier("shopDataSource") DataSource shop) {
        this.accounts = accounts;
        this.jms = jms;
        this.shop = new JdbcTemplate(shop);
    }

    @PostMapping("/transfers")
    @Transactional
    public String transfer(@RequestParam int account, @RequestParam long amount) {
        accounts.findById(account).orElseThrow(() -> unknown(account, "bank")).withdraw(amount);
        String payment = "account " + account + " paid " + amount;
        jms.convertAndSend("payments", payment);
        if (shop.update("UPDATE account SET balance = balance + ? WHERE id = ?", amount, account) == 0) {
            throw unknown(account, "shop");
        }
        return payment + "\n";
    }

    private static ResponseStatusException unknown(int account, String place) {
        return new ResponseStatusException(HttpStatus.NOT_FOUND, "the " + place + " has no account " + account);
    }
}
