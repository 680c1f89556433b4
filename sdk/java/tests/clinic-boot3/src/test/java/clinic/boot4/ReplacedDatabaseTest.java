package clinic.boot4;

import clinic.ClinicTest;
import org.springframework.boot.jdbc.test.autoconfigure.AutoConfigureTestDatabase;

@AutoConfigureTestDatabase
class ReplacedDatabaseTest extends ClinicTest {
}
