package clinic.boot3;

import clinic.ClinicTest;
import org.springframework.boot.test.autoconfigure.jdbc.AutoConfigureTestDatabase;

@AutoConfigureTestDatabase
class ReplacedDatabaseTest extends ClinicTest {
}
