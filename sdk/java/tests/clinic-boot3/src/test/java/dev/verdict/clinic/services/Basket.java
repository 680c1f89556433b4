package dev.verdict.clinic.services;

import jakarta.persistence.CollectionTable;
import jakarta.persistence.ElementCollection;
import jakarta.persistence.Entity;
import jakarta.persistence.Id;
import jakarta.persistence.Version;
import java.util.List;
import org.hibernate.envers.Audited;

@Entity
public class Basket {
    @Id
    int id;
    @Version
    int version;
    @Audited
    String label;
    @ElementCollection
    @CollectionTable(name = "basket_items")
    List<String> items;
}
