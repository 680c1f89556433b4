package dev.verdict.jta.internal.db;

import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

class PostgresTextTest {
    @ParameterizedTest
    @ValueSource(strings = {"commit", " End and chain", "SELECT 1;COMMIT", "/* a /* b */ ' */ COMMIT", "-- '\nCOMMIT",
        "SELECT '\\'; COMMIT", "SELECT E'\\'', 'it''s', \"'\"; COMMIT", "SELECT $1, a$b$, $x$ $$ ' $x$; COMMIT",
        "PREPARE TRANSACTION 'a'; BEGIN", "abort", "ROLLBACK AND CHAIN",
        "CREATE PROCEDURE p() BEGIN ATOMIC SELECT 1; END; END"})
    void findsCommit(String sql) {
        assertTrue(PostgresText.endsTransaction(sql));
    }

    @ParameterizedTest
    @ValueSource(strings = {"ROLLBACK TO a", "rollback work to savepoint a",
        "CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT 1; END"})
    void refusesNoSavepointOrFunction(String sql) {
        assertFalse(PostgresText.endsTransaction(sql));
    }

    @ParameterizedTest
    @ValueSource(strings = {"", "SELECT CASE WHEN a THEN 1\nEND;", "SELECT '; COMMIT'", "SELECT E'a''\\'; COMMIT'",
        "SELECT 1 AS \"; COMMIT\"", "DO $$BEGIN NULL; END$$", "SELECT 1 -- ; COMMIT", "/* /* */ ; COMMIT */",
        "PREPARE one AS SELECT 1", "committed", "SELECT '; COMMIT", "SELECT $a$; COMMIT"})
    void findsNone(String sql) {
        assertFalse(PostgresText.endsTransaction(sql));
    }
}
