package dev.verdict.spring.internal.caches;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotEquals;

import java.util.ArrayList;
import java.util.Date;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.function.Consumer;
import org.junit.jupiter.api.Test;

class FingerprintTest {
    private static class Named {
        String name = "Aa";
    }

    private static final class Owner extends Named {
        final List<Owner> friends = new ArrayList<>(List.of(this));
        final Map<String, Long> visits = new HashMap<>(Map.of("June", 1000L));
        final Optional<Date> born = Optional.of(new Date(0));
        final int[] weights = {1, 2};
        transient Object session;
    }

    @Test
    void eachChangeThatWouldBeStoredIsNoticed() {
        // "BB" has the hash code of "Aa".
        for (Consumer<Owner> change : List.<Consumer<Owner>>of(each -> each.name = "BB", each -> each.name = null,
                each -> each.friends.add(each), each -> each.visits.put("June", 1001L),
                each -> each.born.get().setTime(1), each -> each.weights[1]++)) {
            Owner owner = new Owner();
            long before = Fingerprint.of(owner).orElseThrow();
            owner.session = new Object();
            assertEquals(before, Fingerprint.of(owner).orElseThrow());
            change.accept(owner);
            assertNotEquals(before, Fingerprint.of(owner).orElseThrow());
        }
    }
}
