package dev.verdict.spring.app;

import jakarta.persistence.Entity;
import jakarta.persistence.Id;

@Entity
public class Account {
    @Id
    int id;
    long balance;
}
