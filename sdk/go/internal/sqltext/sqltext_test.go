package sqltext

import (
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
)

func TestControlIsFoundAmongAnyStatements(t *testing.T) {
	harmless := []string{
		"SELECT 1", "", "SELECT ';commit'", "SELECT 'it''s; commit'", `SELECT 1 AS ";commit"`, "/* ;commit */ SELECT 2", "-- ;commit\nSELECT 3",
		"ROLLBACK TO SAVEPOINT a", "ROLLBACK WORK TO a", "RELEASE SAVEPOINT a", "UPDATE commits SET commité = CASE WHEN a THEN 1 END",
	}
	control := []string{"COMMIT", "commit and chain", "/**/RollBack", "-- a\n BEGIN", "START/**/TRANSACTION"}
	for isPostgres, own := range map[bool][2][]string{
		true: {{
			"DO $a$ BEGIN x; END $$; commit $a$", `SELECT E'\'; commit'`, `SELECT '\'`, "SELECT E'a'\n'\\'; commit'", "SELECT a$$, $1",
			"/* /* */ ;commit */", "CREATE FUNCTION f() BEGIN ATOMIC SELECT CASE WHEN a THEN 1 END; END", "SELECT 1 # 2",
		}, {"END", "ABORT", "PREPARE TRANSACTION 'a'", "--\rCOMMIT"}},
		false: {{
			`SELECT '\'; commit'`, "SELECT `;commit\\`", "# ;commit\nDO 1", "SELECT 1--1", "BEGIN NOT ATOMIC DO 1; END", "SELECT */* ;commit */ FROM a",
		}, {"XA END 'a'", "/*!50000 COMMIT */", "/* /* */ COMMIT", "/*!*/BEGIN WORK"}},
	} {
		random, harmless, control := rand.New(rand.NewPCG(1, 2)), slices.Concat(harmless, own[0]), slices.Concat(control, own[1])
		for round := range 5000 {
			statements, want := make([]string, 1+random.IntN(4)), round%2 == 0
			for i := range statements {
				statements[i] = harmless[random.IntN(len(harmless))]
			}
			if want {
				statements[random.IntN(len(statements))] = control[random.IntN(len(control))]
			}
			text := strings.Join(statements, ";")
			if ControlsTransaction(text, isPostgres) != want || !ControlsTransaction("COMMIT;"+text, isPostgres) {
				t.Fatalf("PostgreSQL %t, %q: want %t", isPostgres, text, want)
			}
			// A text that is cut off anywhere must not panic or hang.
			ControlsTransaction(text[:random.IntN(len(text)+1)], isPostgres)
		}
	}
}

func TestOnlyAStatementThatMustWriteCountsWithoutItsResult(t *testing.T) {
	for sql, expected := range map[string][2]bool{
		"/* note */ insert INTO a VALUES ($1, 'select') RETURNING id":        {true, true},
		`INSERT INTO a ("conflict") DEFAULT VALUES`:                          {true, true},
		"INSERT INTO a VALUES ($1) ON CONFLICT DO NOTHING RETURNING id":      {true, false},
		"INSERT INTO a SELECT * FROM b RETURNING id":                         {true, false},
		"INSERT INTO a TABLE b":                                              {true, false},
		"UPDATE a SET b = 1 RETURNING b":                                     {true, false},
		"SELECT * FROM a FOR UPDATE":                                         {false, false},
		"WITH gone AS (DELETE FROM a RETURNING b) SELECT count(*) FROM gone": {false, false},
		"": {false, false},
	} {
		if found := [2]bool{IsWrite(sql), AlwaysInserts(sql)}; found != expected {
			t.Errorf("%q: %v", sql, found)
		}
	}
}
