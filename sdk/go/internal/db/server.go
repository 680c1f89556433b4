package db

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
)

// The expressions that describe a server process. The cluster evaluates the same ones.
const (
	postgresServer = "(SELECT concat('PostgreSQL ', system_identifier, ', port ', current_setting('port'), ', started ', " +
		"to_char(pg_postmaster_start_time() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24.MI.SS')) FROM pg_control_system())"
	mysqlServer = "CONCAT(@@hostname, ', port ', @@port, ', id ', RIGHT(UUID(), 12))"
)

// SET SESSION AUTHORIZATION changes session_user, but not this.
const postgresLogin = "(SELECT pg_get_userbyid(usesysid) FROM pg_stat_get_activity(pg_backend_pid()))"

// A Location is where a connection leads.
type Location struct {
	Database, Server string
	// Login is the role that prepares branches in PostgreSQL.
	Login        string
	isMariaDB    bool
	connectionID string
}

// Locate also refuses a MariaDB or MySQL that can lose a vote.
func (p *Pool) Locate(ctx context.Context, s Session) (Location, error) {
	rows, err := s.Run(ctx, p.Either("SELECT current_database(), "+postgresServer+", "+postgresLogin,
		"SELECT DATABASE(), "+mysqlServer+", '', VERSION(), CONNECTION_ID()"))
	if hasState(err, "42883", "42703", "42000") {
		err = fmt.Errorf("expected a pool for %s: %w", p.Either("PostgreSQL", "MariaDB or MySQL"), err)
	} else if err == nil && rows.Text(0, 0) == "" {
		err = errors.New("the pool's DSN names no database")
	} else if err == nil && !p.IsPostgres {
		err = checkMySQL(ctx, s)
	}
	return Location{
		Database: rows.Text(0, 0), Server: rows.Text(0, 1), Login: rows.Text(0, 2),
		isMariaDB: strings.Contains(rows.Text(0, 3), "MariaDB"), connectionID: rows.Text(0, 4),
	}, err
}

func (p *Pool) locateOnce(ctx context.Context, s Session) (Location, error) {
	return perConnection(&p.locations, s, func() (Location, error) { return p.Locate(ctx, s) })
}

// QuotedDatabase is for MariaDB and MySQL.
func (l Location) QuotedDatabase() string {
	return "`" + strings.ReplaceAll(l.Database, "`", "``") + "`"
}

func checkMySQL(ctx context.Context, s Session) error {
	rows, err := s.Run(ctx, `SHOW GLOBAL VARIABLES WHERE Variable_name IN ('version', 'read_only',
		'innodb_read_only', 'wsrep_on', 'innodb_force_recovery', 'innodb_flush_log_at_trx_commit', 'log_bin', 'sync_binlog')`)
	if err != nil {
		return err
	}
	settings := map[string]string{}
	for i := range rows {
		settings[rows.Text(i, 0)] = rows.Text(i, 1)
	}
	var major, minor int
	fmt.Sscanf(settings["version"], "%d.%d", &major, &minor)
	isRecent := major*100+minor >= 1005 || major >= 8 && !strings.Contains(settings["version"], "MariaDB")
	flush := settings["innodb_flush_log_at_trx_commit"]
	for _, check := range []struct {
		name   string
		isSafe bool
		advice string
	}{
		{"version", isRecent, "MariaDB 10.5, MySQL 8.0 or newer is needed"},
		{"read_only", cmp.Or(settings["read_only"], "OFF") == "OFF", "name the server that takes writes"},
		{"innodb_read_only", settings["innodb_read_only"] != "ON", "name the server that takes writes"},
		{"wsrep_on", settings["wsrep_on"] != "ON", "Galera does not support XA"},
		{"innodb_force_recovery", cmp.Or(settings["innodb_force_recovery"], "0") == "0", "set it to 0 and restart the server"},
		{"innodb_flush_log_at_trx_commit", flush == "1" || flush == "3", "a crash would lose votes, set it to 1"},
		{"sync_binlog", settings["log_bin"] != "ON" || settings["sync_binlog"] == "1", "a replica could miss votes, set it to 1"},
	} {
		if !check.isSafe {
			return fmt.Errorf("%s is %s: %s", check.name, cmp.Or(settings[check.name], "missing"), check.advice)
		}
	}
	return nil
}

// CreateTables runs one of this module's SQL files.
func CreateTables(ctx context.Context, s Session, schema string) error {
	if _, err := s.Run(ctx, splitSchema(schema)...); err != nil {
		return fmt.Errorf("cannot create tables: %w. `verdict schema` prints them for an administrator", err)
	}
	return nil
}
