package dev.verdict.differential;

import jakarta.persistence.Entity;
import jakarta.persistence.Id;
import jakarta.persistence.Table;

/** A row that Hibernate writes. A session sees only one run, so the number identifies the row. */
@Entity
@Table(name = "item")
class Item {
    @Id
    int n;
    int run;

    Item() {
    }

    Item(int run, int n) {
        this.run = run;
        this.n = n;
    }
}
