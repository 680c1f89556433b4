package clinic.boot4;

import static org.junit.jupiter.api.Assertions.assertEquals;

import clinic.Owners;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.data.jpa.test.autoconfigure.DataJpaTest;

@DataJpaTest(showSql = false)
class OwnersTest {
    @Test
    void findsOwnerWithPets(@Autowired Owners owners) {
        assertEquals("Rex", owners.findByName("Ada").orElseThrow().getPets().get(0).getName());
    }
}
