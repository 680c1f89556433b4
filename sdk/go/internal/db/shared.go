package db

import (
	"context"
	"database/sql"
	"errors"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"

	"github.com/jackc/pgx/v5"

	"verdict/internal/sqltext"
)

var (
	errBusy = errors.New("verdict: the branch's connection is busy: first close the batch's results, or let CopyFrom return")
	errOpen = errors.New("a transaction of the database library is still open: call its Commit or Rollback")

	errInterleaved = errors.New("verdict: this rollback would also undo statements that ran beside its transaction, " +
		"because they share the branch's connection: run them within that transaction, or after it")
)

// An Opener finds the branches of a pool.
type Opener interface {
	// Owner identifies the transaction of a context. It is nil if there is none.
	Owner(ctx context.Context) any
	// Open returns that transaction's branch, which the first call begins. It refuses one below the level.
	Open(ctx context.Context, level sql.IsolationLevel) (*Shared, error)
	// AdmitOutside is for a statement whose context has no transaction. It refuses one that should have had one.
	AdmitOutside() error
	// Refuse makes that transaction abort, and returns the reason.
	Refuse(ctx context.Context, reason error) error
}

var errBegunOutside = errors.New("verdict: this statement has the context of a transaction, but is in a transaction of the " +
	"database library that has begun with another context: begin it with the same one")

// Shared lets code that expects a pool work in one branch. Its statements take turns, and its transactions are savepoints.
type Shared struct {
	tx    any
	guard *guard

	// turn is held during each use of the connection, and guards the savepoints.
	turn sync.Mutex
	// types is held during each use of pgx's map of types, which the connection shares with rows that it has returned.
	types    sync.Mutex
	isClosed bool
	// The application's own code runs between the steps of a batch or a copy. A statement in there would wait forever.
	isBusy atomic.Bool

	lastNumber int
	// In the order of their start.
	open []*savepoint
}

func newShared(tx any, guard *guard) *Shared { return &Shared{tx: tx, guard: guard} }

// locked runs work unless the branch has ended.
func (s *Shared) locked(work func() error) error {
	s.turn.Lock()
	defer s.turn.Unlock()
	return s.withTypes(work)
}

func (s *Shared) withTypes(work func() error) error {
	s.types.Lock()
	defer s.types.Unlock()
	if s.isClosed {
		return s.guard.errDone
	}
	return s.guard.observe(work())
}

// run is for a statement, whose text may be empty. within is the library's transaction, or nil.
func (s *Shared) run(within *savepoint, query string, work func() error) error {
	if s.isBusy.Load() {
		return errBusy
	}
	return s.locked(func() error {
		if s.isBusy.Load() {
			return errBusy
		}
		if within == nil {
			return work()
		}
		if !slices.Contains(s.open, within) {
			return s.guard.errDone
		}
		for each := within; each != nil; each = each.parent {
			each.isInterleaved = each.isInterleaved || each.seen != s.guard.statements.Load()
		}
		// GORM nests transactions with savepoints of its own.
		if within.isInterleaved && sqltext.IsRollback(query, s.guard.isPostgres) {
			return s.guard.fail(errInterleaved)
		}
		defer within.catchUp()
		return work()
	})
}

// Close waits for a running statement, and admits no further one. It returns why the branch must not commit.
func (s *Shared) Close() error {
	return s.locked(func() error {
		if s.isClosed = true; len(s.open) > 0 {
			return errOpen
		}
		return nil
	})
}

func (s *Shared) control(ctx context.Context, statement string) (err error) {
	if tx, ok := s.tx.(pgx.Tx); ok {
		_, err = tx.Exec(ctx, statement)
	} else {
		_, err = s.tx.(*sql.Tx).ExecContext(ctx, statement)
	}
	return err
}

// A savepoint stands for a transaction of the database library.
type savepoint struct {
	shared *Shared
	parent *savepoint
	name   string
	// The guard's count after its latest statement.
	seen int64
	// Whether other statements have run since its start.
	isInterleaved bool
}

func (s *Shared) begin(ctx context.Context, parent *savepoint) (*savepoint, error) {
	p := &savepoint{shared: s, parent: parent}
	return p, s.run(parent, "", func() error {
		s.lastNumber++
		p.name = "verdict_local_" + strconv.Itoa(s.lastNumber)
		err := s.control(ctx, "SAVEPOINT "+p.name)
		if err == nil {
			s.open = append(s.open, p)
			p.catchUp()
		}
		return err
	})
}

// beginLocal ignores the option ReadOnly. The branch would keep it for all later statements.
func beginLocal(ctx context.Context, opener Opener, level sql.IsolationLevel) (*savepoint, error) {
	s, err := opener.Open(ctx, level)
	if err != nil {
		return nil, err
	}
	return s.begin(ctx, nil)
}

func (p *savepoint) catchUp() {
	for each := p; each != nil; each = each.parent {
		each.seen = p.shared.guard.statements.Load()
	}
}

func (p *savepoint) isWithin(other *savepoint) bool {
	return p == other || p.parent != nil && p.parent.isWithin(other)
}

func (p *savepoint) end(work func() error) error {
	s := p.shared
	return s.run(p, "", func() error {
		err := work()
		s.open = slices.DeleteFunc(s.open, func(each *savepoint) bool { return each.isWithin(p) })
		return err
	})
}

func (p *savepoint) commit(ctx context.Context) error {
	return p.end(func() error {
		// A release would also remove the savepoints of the transactions that have begun beside this one.
		if open := p.shared.open; open[len(open)-1] != p {
			return p.shared.guard.fail(nil)
		}
		err := p.shared.control(ctx, "RELEASE SAVEPOINT "+p.name)
		if err != nil {
			p.undo(ctx)
		}
		return err
	})
}

func (p *savepoint) rollback(ctx context.Context) error {
	return p.end(func() error { return p.undo(ctx) })
}

// undo keeps the branch from committing unless exactly the savepoint's work is gone.
func (p *savepoint) undo(ctx context.Context) error {
	if p.isInterleaved {
		return p.shared.guard.fail(errInterleaved)
	}
	err := p.shared.control(ctx, "ROLLBACK TO SAVEPOINT "+p.name)
	if err == nil {
		err = p.shared.control(ctx, "RELEASE SAVEPOINT "+p.name)
	}
	return p.shared.guard.fail(err)
}
