package db

import (
	"context"
	"errors"
	"slices"
	"time"
)

const poolWait = 3 * time.Second

var (
	errPoolIsFull    = errors.New("the pool had no free connection for three seconds")
	errStillAttached = errors.New("this MariaDB keeps a prepared branch in its session despite pseudo_slave_mode: use MariaDB 10.11")
)

// acquireBriefly is for a service. The requests that fill its pool may wait for the locks of this one's transaction.
func (p *Pool) acquireBriefly(ctx context.Context) (Session, error) {
	limited, cancel := context.WithTimeoutCause(ctx, poolWait, errPoolIsFull)
	defer cancel()
	s, err := p.acquire(limited)
	if err != nil && context.Cause(limited) == errPoolIsFull {
		return nil, errPoolIsFull
	}
	return s, err
}

// releasing changes statements that end with XA END and XA PREPARE, so that MariaDB releases the branch from its session.
// An agent would kill the session that the row names, although that does other work by then.
func (b *mysqlBranch) releasing(statements []string) []string {
	forgetSession := "UPDATE " + b.table() + " SET connection_id = 0 WHERE gtrid = " + b.name.gtrid() + " AND bqual = " + b.name.bqual()
	prepare := "SET STATEMENT pseudo_slave_mode=1 FOR " + b.xa("PREPARE")
	return slices.Concat(statements[:len(statements)-2], []string{forgetSession, b.xa("END"), prepare})
}

// hasLeftSession follows the prepare in a service.
func (b *mysqlBranch) hasLeftSession(ctx context.Context) (bool, error) {
	if !b.location.isMariaDB {
		return perConnection(&b.pool.detaching, b.Session, func() (bool, error) {
			rows, err := b.Run(ctx, "SHOW SESSION VARIABLES WHERE Variable_name = 'xa_detach_on_prepare'")
			return rows.Text(0, 1) == "ON", err
		})
	}
	return b.pool.releasingServers.get(b.location.Server, func() (bool, error) {
		rows, err := b.Run(ctx, "SELECT @@in_transaction")
		if err == nil && rows.Text(0, 0) != "0" {
			err = errStillAttached
		}
		return err == nil, err
	})
}

// CheckRelease makes the vote of a service's prepared branch one that the cluster settles. After an error, roll it back.
func (b *Branch) CheckRelease(ctx context.Context) error {
	b.Vote.Forgotten = true
	mysql, ok := b.protocol.(*mysqlBranch)
	if !ok {
		return nil
	}
	hasLeft, err := mysql.hasLeftSession(ctx)
	if hasLeft && mysql.hasModes {
		// In MariaDB only the end of a transaction undoes SET TRANSACTION, so the pool's next user would inherit the level.
		if _, failure := mysql.Run(ctx, "COMMIT"); failure != nil {
			b.DropConnection()
		}
	}
	if hasLeft {
		b.Vote.Payload = []byte("0@" + mysql.location.Server)
	} else {
		b.DropConnection()
	}
	return err
}

// Forget follows CheckRelease. It frees the connection, or closes one to which the branch is still attached.
func (b *Branch) Forget() {
	b.session.Release(!b.isDropped)
	b.session = nil
}

// Transient returns the latest conflict or interruption that a statement of the application was seen to have, or nil.
func (b *Branch) Transient() error {
	if found := b.Shared.guard.transient.Load(); found != nil {
		return *found
	}
	return nil
}
