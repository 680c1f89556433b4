package db

import (
	"context"
	"errors"

	"verdict/internal/sqltext"
)

// The counter includes refused statements. It is slow to read, so only a transaction that calls a procedure does.
const showRollbacks = "SHOW SESSION STATUS LIKE 'Com_rollback'"

var errProcedureRollback = errors.New("a procedure has run ROLLBACK, which the database refuses in a branch: raise an error instead")

// watched is like guarded, and counts the session's rollbacks before its first call of a procedure.
func watched[T any](ctx context.Context, s *sqlSession, query string, send func() (T, error)) (T, error) {
	return guarded(&s.guard, query, func() (none T, err error) {
		if !s.guard.isPostgres && s.rollbacksBefore == nil && sqltext.MayCallProcedure(query) {
			if s.rollbacksBefore, err = s.appendRows(ctx, nil, showRollbacks); err != nil {
				return none, err
			}
		}
		return send()
	})
}

// CheckProcedures follows Seal, and fails if a procedure has run ROLLBACK. MariaDB and MySQL refuse that within XA, but the
// procedure's handler can swallow the error, and the work would then commit.
func CheckProcedures(ctx context.Context, session Session) error {
	s, ok := session.(*sqlSession)
	if !ok || s.rollbacksBefore == nil {
		return nil
	}
	now, err := s.Run(ctx, showRollbacks)
	if err == nil && now.Int(0, 1) > s.rollbacksBefore.Int(0, 1) {
		return errProcedureRollback
	}
	return err
}
