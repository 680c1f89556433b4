package clinic;

import java.util.Optional;
import org.springframework.data.jpa.repository.JpaRepository;

public interface Owners extends JpaRepository<Owner, Integer> {
    Optional<Owner> findByName(String name);
}
