package dev.verdict.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.util.List;
import java.util.Random;
import org.junit.jupiter.api.Test;

class TableNamesTest {
    private static final List<String> STATEMENTS = List.of("SELECT a FROM @ WHERE b = ?", "INSERT INTO @(a) VALUES (1)",
            "update @ set a = 1", "DELETE FROM ONLY @", "INSERT IGNORE @ SET a = 1", "TRUNCATE TABLE @",
            "SELECT 1 FROM other o LEFT JOIN @ b ON true", "MERGE INTO other USING @ ON true",
            "SELECT 1 FROM (@ b JOIN other ON true)", "SELECT f(a, b) FROM (SELECT 1) t, other o, @ WHERE true",
            "WITH t AS (SELECT * FROM @) SELECT 'it''s' FROM t");
    private static final List<String> UNQUALIFIED = List.of("basket", "BASKET", "\"basket\"", "`Basket`");
    private static final List<String> OTHERS = List.of("red.basket", "\"red\".\"basket\"", "basket . item",
            "`basket`.x", "basket_items", "basketé", "other basket");
    private static final List<String> GAPS = List.of(" ", "\n\t", " /* it's from basket */ ", " -- join basket\n");
    private static final List<String> ENDS = List.of("", ";", " ORDER BY a, basket",
            " AND c = 'from basket'", " AND valid_from basket");

    private static String pick(Random random, List<String> choices) {
        return choices.get(random.nextInt(choices.size()));
    }

    @Test
    void aTableIsFoundIfItHasNoSchema() {
        Random random = new Random(1);
        for (int run = 0; run < 5000; run++) {
            boolean isUnqualified = random.nextBoolean();
            String sql = pick(random, STATEMENTS).replace(" ", pick(random, GAPS))
                    .replace("@", pick(random, isUnqualified ? UNQUALIFIED : OTHERS)) + pick(random, ENDS);
            assertEquals(isUnqualified, TableNames.findUnqualified(sql).contains("basket"), sql);
        }
    }

    @Test
    void aSequenceIsFoundAndAColumnIsNot() {
        assertEquals(List.of("other", "ids"),
                TableNames.findUnqualified("INSERT INTO other (a, basket) VALUES (nextval('ids'), 'red.ids')").stream()
                        .filter(each -> !each.equals("into")).toList());
    }
}
