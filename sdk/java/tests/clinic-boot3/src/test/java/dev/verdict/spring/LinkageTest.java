package dev.verdict.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.util.Set;
import org.junit.jupiter.api.Test;

/** The starter is compiled with one Hibernate. Each method and field that it uses must exist in the others. */
class LinkageTest {
    @Test
    void eachMemberExists() {
        assertEquals(Set.of(), HibernateProbe.findMissing(getClass().getClassLoader()));
    }
}
