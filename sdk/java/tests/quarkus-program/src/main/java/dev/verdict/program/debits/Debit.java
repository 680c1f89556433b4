package dev.verdict.program.debits;

import jakarta.persistence.Entity;
import jakarta.persistence.Id;
import jakarta.persistence.Table;

@Entity
@Table(name = "line")
public class Debit {
    @Id
    public String tag;
}
