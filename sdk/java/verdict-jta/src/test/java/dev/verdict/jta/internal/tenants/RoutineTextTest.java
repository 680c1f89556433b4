package dev.verdict.jta.internal.tenants;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import dev.verdict.jta.internal.SettingNames;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.TreeMap;
import org.junit.jupiter.api.Test;

class RoutineTextTest {
    private static final Map<String, Map<String, Boolean>> STATEMENTS = new TreeMap<>(Map.of(
            "UPDATE users\n SET role = 'x'", Map.of(),
            "-- don't; SET a.old = 1\n SET LOCAL \"a.b\" = 1", Map.of("a.b", true),
            "PERFORM pg_catalog.set_config('a.c', coalesce(x, false)::text, true)", Map.of("a.c", true),
            "SELECT SET_CONFIG ('A.d', f(x), FALSE), set_config('a.e', '--', own)", Map.of("a.d", false, "a.e", true),
            "IF x THEN RESET ROLE; END IF", Map.of("role", false),
            "EXECUTE format('SET SESSION search_path TO %I', x)", Map.of("search_path", false),
            "EXECUTE format('SET LOCAL app.%I = 1', x)", Map.of(RoutineText.COMPUTED, true),
            "EXECUTE 'SET LOCAL app.' || x", Map.of(RoutineText.COMPUTED, true),
            "SET work_mem = '1GB'", Map.of()));

    @Test
    void aBodyChangesWhatItsStatementsChange() {
        Random random = new Random(1);
        List<String> all = List.copyOf(STATEMENTS.keySet());
        for (int run = 0; run < 1000; run++) {
            List<String> chosen = random.ints(3, 0, all.size()).mapToObj(all::get).toList();
            Map<String, Boolean> expected = new TreeMap<>();
            chosen.forEach(each -> expected.putAll(STATEMENTS.get(each)));
            String body = "BEGIN " + String.join(";", chosen) + "; END";
            assertEquals(expected, new RoutineText(body).findParameters(), body);
            RoutineText cut = new RoutineText(body.substring(0, random.nextInt(body.length())));
            assertTrue(cut.findParameters().keySet().stream().allMatch(name -> name.matches("[\\w.]+|\\*")), body);
        }
    }

    @Test
    void aVariableThatIsOnlyReadIsNoAssignment() {
        RoutineText body = new RoutineText("IF @off = 1 THEN SET @a = @user, @b=1; SELECT @c := 1, @x INTO own, @d; "
                + "CALL f(@e); INSERT INTO log VALUES (@user); END IF");
        assertEquals(List.of("@a", "@b", "@c", "@d", "@e"),
                List.copyOf(body.keepAssignments().findVariables().keySet()));
    }

    @Test
    void aValueIsNotTakenForACall() {
        for (String sql : List.of("{call a.F}", "{? = call f('g(1)')}", "CALL `a-b`.`f`(?)", "select \"F\" (/* g( */)",
                "SELECT 1 FROM f(?)", "SET ROLE a; SELECT f(1)")) {
            assertTrue(SettingNames.isCall(sql), sql);
            assertEquals(List.of("f"), new RoutineText(sql).withoutLiterals().findCalls(), sql);
        }
    }
}
