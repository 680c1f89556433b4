package db

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"

	"verdict/internal/xids"
	pb "verdict/v1"
)

// A Name identifies a branch. The cluster finds a prepared one by it.
type Name struct {
	Cluster  []byte
	XID      xids.ID
	Number   uint32
	Resource string
	// IsShown means that the open branch shows its transaction in the database. The cluster may then cancel its statements.
	IsShown bool
	// IsOfService means that a called service prepares the branch, and leaves its end to the cluster.
	IsOfService bool
}

// An Ending is what a session has shown about the end of its prepared branch.
type Ending int

const (
	// Unreached means that the branch may still be prepared.
	Unreached Ending = iota
	// AsDecided means that this session has applied the outcome.
	AsDecided
	// Missing means that another session has ended the branch, or is doing so.
	Missing
	// FoundCommitted means that another session has committed it.
	FoundCommitted
)

// A protocol has the statements of one product.
type protocol interface {
	begin(ctx context.Context, modes string) (any, error)
	check(ctx context.Context) error
	prepare(ctx context.Context) (vote pb.Vote, evidence string, err error)
	// endUnprepared takes COMMIT or ROLLBACK.
	endUnprepared(ctx context.Context, verb string) error
	endPrepared(ctx context.Context, verb string) (Ending, error)
	// isReusable tells whether the session may return to the pool after the branch has ended.
	isReusable() bool
}

// A Branch is a transaction in a session of the application.
type Branch struct {
	// Tx is what the application works with.
	Tx any
	// Vote is set by Check, if that fails, or by Prepare.
	Vote *pb.Branch
	// Cause is the error behind a refusal.
	Cause error
	// Shared is for the statements that come through a joining pool.
	Shared *Shared

	name     Name
	protocol protocol
	session  Session
	// Until EndKeeping, Settle puts a reusable session into kept.
	isKeeping bool
	kept      Session
	isSettled bool
	isDropped bool
}

// Begin starts a branch. verify decides whether the cluster could settle it at this location.
func (p *Pool) Begin(ctx context.Context, name Name, options sql.TxOptions, verify func(Location) error) (*Branch, error) {
	var modes []string
	switch options.Isolation {
	case sql.LevelDefault:
	case sql.LevelReadUncommitted, sql.LevelReadCommitted, sql.LevelRepeatableRead, sql.LevelSerializable:
		modes = append(modes, "ISOLATION LEVEL "+options.Isolation.String())
	default:
		return nil, fmt.Errorf("the database has no isolation level %v", options.Isolation)
	}
	if options.ReadOnly {
		modes = append(modes, "READ ONLY")
	}
	b := &Branch{name: name, isKeeping: name.IsShown}
	var err error
	acquire := p.acquire
	if name.IsOfService {
		acquire = p.acquireBriefly
	}
	b.session, err = p.take(ctx, acquire, func(s Session) error {
		location, err := p.locateOnce(ctx, s)
		if err == nil {
			err = verify(location)
		}
		if err != nil {
			return err
		}
		if p.IsPostgres {
			b.protocol = &postgresBranch{Session: s, pool: p, gid: name.gid(), name: name, location: location}
		} else {
			b.protocol = &mysqlBranch{
				Session: s, pool: p, name: name, key: name.xaKey(), location: location, isReadOnly: options.ReadOnly, isNamed: name.IsShown,
			}
		}
		b.Tx, err = b.protocol.begin(ctx, strings.Join(modes, ", "))
		return err
	})
	if err != nil {
		return nil, err
	}
	b.Shared = newShared(b.Tx, b.session.guarding())
	return b, nil
}

// Seal ends the application's access. As a commit in database/sql does, it waits for running statements and for rows
// that hold RawBytes.
func (b *Branch) Seal() { b.session.Seal() }

// Check follows Seal, and ends the application's work, unless interruptible ends first.
func (b *Branch) Check(ctx, interruptible context.Context) {
	err := b.session.Seal()
	if err == nil {
		err = b.protocol.check(interruptible)
	}
	if err != nil {
		b.refuse(ctx, err)
	}
}

// CheckAndPrepare is Check and Prepare. It takes one message if the branch was seen to write to PostgreSQL.
func (b *Branch) CheckAndPrepare(ctx, interruptible context.Context) {
	if postgres, ok := b.protocol.(*postgresBranch); ok && b.session.Seal() == nil {
		if evidence, err := postgres.checkAndPrepare(interruptible); err != errWrongAssumption {
			b.recordVote(ctx, pb.Vote_PREPARED, evidence, err)
			return
		}
	}
	b.Check(ctx, interruptible)
	b.Prepare(ctx, interruptible)
}

// Prepare follows Check. A branch without writes stays open, because its commit would free locks and send notifications.
func (b *Branch) Prepare(ctx, interruptible context.Context) {
	if b.Vote != nil {
		return
	}
	if !b.KeepsTurn() {
		// Only a deferred trigger can wait for a lock.
		interruptible = ctx
	}
	vote, evidence, err := b.protocol.prepare(interruptible)
	b.recordVote(ctx, vote, evidence, err)
}

func (b *Branch) recordVote(ctx context.Context, vote pb.Vote, evidence string, err error) {
	b.Vote = &pb.Branch{Number: b.name.Number, Resource: b.name.Resource, Vote: vote}
	if err != nil {
		isRolledBack := b.refuse(ctx, err)
		if b.Vote.MayBePrepared = !isRolledBack || errors.As(err, new(lostError)); !b.Vote.MayBePrepared {
			return
		}
	}
	b.Vote.Payload = []byte(evidence)
}

func (b *Branch) refuse(ctx context.Context, err error) (isRolledBack bool) {
	b.Cause = fmt.Errorf("%s: %w", b.name.Resource, err)
	b.Vote = &pb.Branch{Number: b.name.Number, Resource: b.name.Resource, Vote: pb.Vote_REFUSED, Reason: Reason(b.Cause)}
	return b.Settle(ctx, false) == AsDecided
}

// NoticeSettlement spares Settle its statement: the cluster has ended the prepared branch as decided.
func (b *Branch) NoticeSettlement() { b.isSettled = b.Vote.GetVote() == pb.Vote_PREPARED }

// DropConnection makes Settle close the connection.
func (b *Branch) DropConnection() { b.isDropped = true }

// Settle ends the branch, and releases its session. Closing that rolls back what is not prepared.
func (b *Branch) Settle(ctx context.Context, commits bool) (ending Ending) {
	if b.session == nil {
		return Unreached
	}
	b.session.Seal()
	verb := "ROLLBACK"
	if commits {
		verb = "COMMIT"
	}
	var err error
	if b.isSettled {
		ending = AsDecided
	} else if b.Vote.GetVote() == pb.Vote_PREPARED {
		ending, err = b.protocol.endPrepared(ctx, verb)
	} else if err = b.protocol.endUnprepared(ctx, verb); err == nil {
		ending = AsDecided
	}
	if isClean := err == nil && b.protocol.isReusable() && !b.isDropped; isClean && b.isKeeping {
		b.kept = b.session
	} else {
		b.session.Release(isClean)
	}
	b.session = nil
	return ending
}

// IsNamed reports whether the cluster may cancel the branch's statements.
func (b *Branch) IsNamed() bool { return b.name.IsShown }

// EndKeeping follows the call of Commit or Rollback, and releases the session of a named branch that has rolled back before.
// The leader replies after its cancels have returned. Without a reply, one could still hit the connection's next user.
func (b *Branch) EndKeeping(hasReply bool) {
	if b.kept != nil {
		b.kept.Release(hasReply)
	}
	b.isKeeping, b.kept = false, nil
}

// Abandon leaves the branch to the cluster. It closes the connection: on MariaDB no other can settle the branch before.
func (b *Branch) Abandon() {
	if b.session != nil {
		b.session.Release(false)
		b.session = nil
	}
}
