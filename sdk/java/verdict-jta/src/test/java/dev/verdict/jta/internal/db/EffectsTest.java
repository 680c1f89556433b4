package dev.verdict.jta.internal.db;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.util.Arrays;
import java.util.List;
import java.util.Random;
import org.junit.jupiter.api.Test;

class EffectsTest {
    private static final List<List<String>> COLUMNS = List.of(
            List.of("a", "COUNT(*)", "b in (1, 2)", "account_locked", "update_time", "2 * (c + 1)", "sum (d)"),
            List.of("f()", "shop.count(1)", "`sum`(1)", "f /* c */ (1)", "zähle(1)", "my_max\n(1)"),
            List.of("pg_notify('a', 'b')", "pg_advisory_xact_lock(1)", "(SELECT 1 for update)", "1; DELETE FROM t",
                    "(SELECT 1 LOCK IN SHARE MODE)", "1 INTO @a"));

    @Test
    void theStrongestPartOfAnyStatementCounts() {
        Random random = new Random(1);
        for (int run = 0; run < 2000; run++) {
            int[] kinds = random.ints(4, 0, 1 + run % 3).toArray();
            Object[] parts = Arrays.stream(kinds).mapToObj(COLUMNS::get)
                    .map(each -> each.get(random.nextInt(each.size()))).toArray();
            Effects found = Effects.NONE.after("select %s, %s".formatted(parts))
                    .after("/* c */ SELECT %3$s FROM t WHERE (%4$s)".formatted(parts));
            assertEquals(Arrays.stream(kinds).max().orElseThrow(), found.ordinal(), Arrays.toString(parts));
        }
        assertEquals(Effects.NONE, Effects.NONE.after("SET search_path TO red"));
        for (String write : List.of("SET @a = 1; DELETE FROM t", "SET STATEMENT a = 1 FOR DELETE FROM t",
                "SET @a = f()", "/* a */ DELETE FROM t WHERE a IN (/* b */ SELECT 1)")) {
            assertEquals(Effects.ANY, Effects.NONE.after(write), write);
        }
        assertEquals(Effects.FUNCTIONS, Effects.NONE.after("WITH a AS (SELECT 1) DELETE FROM t"));
    }
}
