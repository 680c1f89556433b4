package db

import (
	"fmt"
	"sync"
	"sync/atomic"

	"verdict/internal/sqltext"
)

// A guard keeps the application from ending a transaction that this module ends.
type guard struct {
	isPostgres bool
	// What the driver returns after the end of a transaction.
	errDone error

	mu       sync.Mutex
	isSealed bool
	fault    error
	// Whether a statement was seen to change rows.
	hasWritten atomic.Bool
	// How many statements the application has asked for.
	statements atomic.Int64
	// The latest error that a new transaction may not meet.
	transient atomic.Pointer[error]
}

// fail records the first fault, unless that is nil. It returns why no statement may run, if there is a reason.
func (g *guard) fail(fault error) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.isSealed {
		return g.errDone
	}
	if g.fault == nil {
		g.fault = fault
	}
	return g.fault
}

func (g *guard) refuse(what string) error {
	return g.fail(fmt.Errorf("%s is refused: the application must not end the transaction of a branch", what))
}

func (g *guard) admit(sql string) error {
	g.statements.Add(1)
	if sqltext.ControlsTransaction(sql, g.isPostgres) {
		return g.refuse("a statement such as BEGIN, COMMIT or ROLLBACK")
	}
	return g.fail(nil)
}

// noticeChange takes the number of rows that the driver has reported for a statement.
func (g *guard) noticeChange(sql string, rows int64) {
	if g.isPostgres && rows > 0 && sqltext.IsWrite(sql) {
		g.hasWritten.Store(true)
	}
}

// noticeQuery is for a statement whose result only the application sees.
func (g *guard) noticeQuery(sql string) {
	if g.isPostgres && sqltext.AlwaysInserts(sql) {
		g.hasWritten.Store(true)
	}
}

// observe passes a statement's error on. After a conflict MySQL has rolled back, and its later errors do not show why.
func (g *guard) observe(err error) error {
	if HasNumber(err, deadlock, changedAfterSnapshot) {
		g.fail(err)
	}
	if err != nil && (IsContention(err) || IsInterruption(err)) {
		g.transient.Store(&err)
	}
	return err
}

func (g *guard) seal() error {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.isSealed = true
	return g.fault
}
