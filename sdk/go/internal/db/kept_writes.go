package db

import (
	"context"
	"slices"
)

const (
	keptWrites = "the rollback did not undo its changes to a table without transactions, such as MyISAM or Aria. " +
		"Convert the tables that `verdict resource check` lists to InnoDB"
	incompleteRollback = "1196"
	// A temporary table causes the same warning. This has a row if no other table can be the cause. It fails in MySQL.
	onlyTemporary = `SELECT 1 FROM information_schema.SESSION_STATUS WHERE VARIABLE_NAME = 'COM_CREATE_TEMPORARY_TABLE'
		AND VARIABLE_VALUE > 0 AND NOT EXISTS (SELECT 1 FROM information_schema.TABLES
		JOIN information_schema.ENGINES USING (ENGINE) WHERE TRANSACTIONS = 'NO' AND TABLE_TYPE <> 'TEMPORARY'
		AND TABLE_SCHEMA NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema'))`
)

// hasRollbackWarning reports whether the last statement was a rollback that a table without transactions has ignored.
func (b *mysqlBranch) hasRollbackWarning(ctx context.Context) bool {
	warnings, _ := b.Run(ctx, "SHOW WARNINGS")
	return slices.ContainsFunc(warnings, func(row []string) bool { return row[1] == incompleteRollback })
}

func (b *mysqlBranch) inspectRollback(ctx context.Context, wasWarned bool) {
	if wasWarned || b.hasRollbackWarning(ctx) {
		temporary, _ := b.Run(ctx, onlyTemporary)
		b.hasKeptWrites = temporary == nil
	}
}

// Damage describes what the branch's rollback has not undone. It is empty if that is nothing.
func (b *Branch) Damage() string {
	if mysql, ok := b.protocol.(*mysqlBranch); ok && mysql.hasKeptWrites {
		return b.name.Resource + ": " + keptWrites
	}
	return ""
}
