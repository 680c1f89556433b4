package clinic;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import org.junit.jupiter.api.RepeatedTest;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.dao.DataIntegrityViolationException;
import org.springframework.test.context.jdbc.Sql;
import org.springframework.transaction.annotation.Transactional;

@SpringBootTest
public class ClinicTest {
    @Autowired
    private OwnerController controller;
    @Autowired
    private Owners owners;

    @Test
    public void registersOwner() {
        controller.register("Bea", "Tom");
        assertEquals("Tom", owners.findByName("Bea").orElseThrow().getPets().get(0).getName());
    }

    @Test
    public void invalidPetLeavesNoOwner() {
        assertThrows(DataIntegrityViolationException.class, () -> controller.register("Cem", "a name too long"));
        assertTrue(owners.findByName("Cem").isEmpty());
    }

    @RepeatedTest(2)
    @Transactional
    public void transactionalTestLeavesNothing() {
        assertTrue(owners.findByName("Dov").isEmpty());
        controller.register("Dov", "Pip");
    }

    @Test
    @Sql(statements = "TRUNCATE TABLE pet")
    public void scriptEmptiesTable() {
        assertEquals(List.of(), owners.findByName("Ada").orElseThrow().getPets());
    }
}
