package dev.verdict.spring.app;

import jakarta.persistence.Entity;
import jakarta.persistence.GeneratedValue;
import jakarta.persistence.GenerationType;
import jakarta.persistence.Id;
import jakarta.persistence.TableGenerator;

/** Hibernate commits a transaction of its own for each id. */
@Entity
public class Receipt {
    @Id
    @GeneratedValue(strategy = GenerationType.TABLE, generator = "receipts")
    @TableGenerator(name = "receipts", table = "ids", pkColumnName = "name", valueColumnName = "last",
            allocationSize = 1)
    long id;
}
