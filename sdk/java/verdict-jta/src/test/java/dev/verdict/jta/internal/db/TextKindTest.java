package dev.verdict.jta.internal.db;

import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import java.util.Random;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

class TextKindTest {
    @ParameterizedTest
    @ValueSource(strings = {"UPDATE a SET b = 1", "\n select\n1 ;\n", "/* insert for\nItem */insert into a values (1)"})
    void isData(String sql) {
        assertTrue(TextKind.isData(sql));
    }

    @ParameterizedTest
    @ValueSource(strings = {"", ";", "SELECT 1; COMMIT", "SELECT 1; COMMIT;", "/* /* */ SELECT */ COMMIT",
        "/*! CALL a() */ SELECT 1", "/*M! ROLLBACK */ SELECT 1", "/* a */ COMMIT /* b */ SELECT 1", "/* SELECT 1"})
    void isNoData(String sql) {
        assertFalse(TextKind.isData(sql));
    }

    @Test
    void aLongCommentNeedsNoStack() {
        assertTrue(TextKind.isData("/* " + "a*".repeat(100_000) + " */ SELECT 1"));
    }

    @Test
    void dataNeverHasACommit() {
        List<String> parts = List.of("/* ", "/*", "*/", "*", "/", " ", ";", "SELECT ", "COMMIT ", "'", "--", "\n");
        Random random = new Random(1);
        int accepted = 0;
        for (int count = 0; count < 200_000; count++) {
            StringBuilder sql = new StringBuilder();
            random.ints(1 + random.nextInt(8), 0, parts.size()).forEach(at -> sql.append(parts.get(at)));
            if (TextKind.isData(sql.toString())) {
                accepted++;
                assertFalse(PostgresText.endsTransaction(sql.toString()), sql::toString);
            }
        }
        assertTrue(accepted > 10_000);
    }
}
