package participant

import (
	"context"
	_ "embed"
	"fmt"

	"verdict/internal/db"
)

var (
	//go:embed verdict_branch.sql
	postgresSchema string
	//go:embed verdict_branch_mysql.sql
	mysqlSchema string
)

func openStore(ctx context.Context, pool *db.Pool) (*store, error) {
	s := &store{Pool: pool}
	return s, pool.With(ctx, func(session db.Session) error {
		at, err := pool.Locate(ctx, session)
		if err != nil {
			return err
		}
		if pool.IsPostgres {
			err = s.createInPostgres(ctx, session)
		} else {
			s.schema, err = at.QuotedDatabase(), createInMySQL(ctx, session)
		}
		if err == nil {
			err = s.migrate(ctx, session)
		}
		if err == nil {
			_, err = session.Run(ctx, pool.End("COMMIT"))
		}
		return err
	})
}

func (s *store) createInPostgres(ctx context.Context, session db.Session) error {
	unsafe, err := session.Run(ctx, `SELECT name FROM pg_settings WHERE setting = 'off' AND (name = 'synchronous_commit'
		OR name IN ('fsync', 'full_page_writes') AND NOT coalesce(current_setting('verdict.durable_storage', true) = 'on'
		OR current_setting('neon.timeline_id', true) <> '' OR to_regproc('aurora_version') IS NOT NULL, false))`)
	if name := unsafe.Text(0, 0); err != nil {
		return err
	} else if name == "synchronous_commit" {
		return fmt.Errorf("%s is off: a crash would lose votes", name)
	} else if name != "" {
		return fmt.Errorf("%s is off: a crash would lose votes. If the storage is durable without it, set verdict.durable_storage to on", name)
	}
	// Concurrent creation of the same tables would fail.
	rows, err := session.Run(ctx, beginReadCommitted, "SELECT pg_advisory_xact_lock(hashtextextended('verdict_branch', 0))",
		"SELECT count(to_regclass(name)) FROM unnest(ARRAY['verdict_branch', 'verdict_stamp', 'verdict_horizon']) AS tables (name)")
	if err == nil && rows.Int(1, 0) < 3 {
		err = db.CreateTables(ctx, session, postgresSchema)
	}
	if err == nil {
		rows, err = session.Run(ctx, "SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = to_regclass('verdict_branch')")
		s.schema = rows.Text(0, 0)
	}
	return err
}

func createInMySQL(ctx context.Context, session db.Session) error {
	// Each statement of the schema commits, and the horizon's row comes last: a creation may have stopped before it.
	rows, err := session.Run(ctx, "SELECT 1 FROM verdict_horizon LEFT JOIN verdict_branch ON FALSE",
		"SELECT 1 FROM verdict_stamp WHERE cluster IS NOT NULL")
	if db.HasNumber(err, db.NoSuchTable) || err == nil && rows == nil {
		return db.CreateTables(ctx, session, mysqlSchema)
	}
	return err
}

// migrate sets the format last, so an interrupted migration runs again.
func (s *store) migrate(ctx context.Context, session db.Session) error {
	rows, err := session.Run(ctx, "SELECT format FROM "+s.table("stamp"))
	switch format := rows.Text(0, 0); {
	case err != nil || format == "2":
		return err
	case format == "":
		return errDamaged
	case format != "1":
		return fmt.Errorf("it has format %s, and this program needs 2: update the module", format)
	}
	add := "ALTER TABLE " + s.table("branch") + " ADD COLUMN " + s.Either("IF NOT EXISTS result bytea", "result BLOB")
	raise := "UPDATE " + s.table("stamp") + " SET format = 2 WHERE format = 1"
	if _, err = session.Run(ctx, add); err == nil || db.HasNumber(err, db.DuplicateColumn) {
		_, err = session.Run(ctx, raise)
	}
	if err != nil {
		return fmt.Errorf("cannot migrate it from format 1: %w. Have its owner run: %s; %s", err, add, raise)
	}
	return nil
}
