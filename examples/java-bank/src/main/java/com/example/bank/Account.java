package com.example.bank;

import jakarta.persistence.Entity;
import jakarta.persistence.Id;
import org.springframework.http.HttpStatus;
import org.springframework.web.server.ResponseStatusException;

/** An account at the bank, in PostgreSQL. */
@Entity
public class Account {
    @Id
    private int id;
    private long balance;

    void withdraw(long amount) {
        if (amount <= 0 || amount > balance) {
            throw new ResponseStatusException(HttpStatus.CONFLICT, "account " + id + " cannot pay " + amount);
        }
        balance -= amount;
    }
}
