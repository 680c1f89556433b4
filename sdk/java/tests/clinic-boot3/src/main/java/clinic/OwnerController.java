package clinic;

import org.springframework.context.ApplicationEventPublisher;
import org.springframework.http.ResponseEntity;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.RestController;

@RestController
public class OwnerController {
    private final Owners owners;
    private final ApplicationEventPublisher events;

    public OwnerController(Owners owners, ApplicationEventPublisher events) {
        this.owners = owners;
        this.events = events;
    }

    @GetMapping("/owners/{name}")
    public ResponseEntity<Owner> show(@PathVariable String name) {
        return ResponseEntity.of(owners.findByName(name));
    }

    @PostMapping("/owners/{name}")
    @Transactional
    public Owner register(@PathVariable String name, @RequestParam String pet) {
        Owner owner = new Owner(name, pet);
        events.publishEvent(owner);
        return owners.save(owner);
    }
}
