package rpc

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"verdict/internal/xids"
	pb "verdict/v1"
)

// ErrFrozen means that a restored cluster refuses an xid, and that the lost cluster cannot have got it.
var ErrFrozen = errors.New("the cluster was restored from a backup, and this work has not run: run it again")

const dateTimeout = 3 * time.Second

// An offer tells which time to give new xids after a restore.
type offer struct {
	frozenBeforeMs, dateMs int64
	receivedAt             time.Time
}

func readOffer(headers metadata.MD) *offer {
	first, second, _ := strings.Cut(header(headers, "verdict-xid-date"), ",")
	// These fit into the 48 bits of an xid, also if it is postdated.
	frozenBefore, firstErr := strconv.ParseUint(first, 10, 47)
	date, secondErr := strconv.ParseUint(second, 10, 47)
	if firstErr != nil || secondErr != nil {
		return nil
	}
	return &offer{int64(frozenBefore), int64(date), time.Now()}
}

// A Clock gives the time for new xids.
type Clock struct {
	latest atomic.Pointer[offer]
	// Whether a node has replied, or was asked in vain.
	isSet atomic.Bool
}

func (c *Clock) learn(headers metadata.MD) {
	if o := readOffer(headers); o != nil {
		c.latest.Store(o)
	}
	if headers["verdict-members"] != nil {
		c.isSet.Store(true)
	}
}

// LearnDate asks all nodes before the first xid is made, and waits for one reply. Work can begin without it.
func (c *Caller) LearnDate(ctx context.Context) {
	if c.Clock.isSet.Load() {
		return
	}
	asking, cancel := context.WithTimeout(ctx, min(c.Timeout, dateTimeout))
	defer cancel()
	var calls sync.WaitGroup
	for _, address := range c.routes.all() {
		n, err := c.connect(address)
		if err != nil {
			continue
		}
		calls.Go(func() {
			call := Call{Method: pb.Operator_ClusterStatus_FullMethodName}
			call.Request, call.Reply = &pb.ClusterStatusRequest{}, &pb.ClusterStatusResponse{}
			if headers, f := c.invoke(asking, n.calls.Load(), call); f == nil {
				c.Clock.learn(headers)
				cancel()
			}
		})
	}
	calls.Wait()
	c.Clock.isSet.Store(true)
}

// NowMs advances an offered date at half speed, so that the machine's clock catches up.
func (c *Clock) NowMs() int64 {
	now := time.Now().UnixMilli()
	if o := c.latest.Load(); o != nil {
		return max(now, o.dateMs+time.Since(o.receivedAt).Milliseconds()/2)
	}
	return now
}

// An OwnXID records what a cluster may have received of an xid that this client has made. Its methods accept nil.
type OwnXID struct {
	ID                   xids.ID
	madeAt               time.Time
	attempts             atomic.Int64
	isFrozen, mayHaveRun atomic.Bool
}

// NewOwnXID takes an id that has not been sent.
func NewOwnXID(id xids.ID) *OwnXID {
	return &OwnXID{ID: id, madeAt: time.Now()}
}

// BeginAttempt records that the xid leaves this process. It must not after ErrFrozen, because its branches are rolled back.
func (o *OwnXID) BeginAttempt() error {
	if o == nil {
		return nil
	}
	if o.isFrozen.Load() {
		return ErrFrozen
	}
	o.attempts.Add(1)
	return nil
}

// WasSent reports whether the cluster may know the xid.
func (o *OwnXID) WasSent() bool {
	return o != nil && o.attempts.Load() > 0
}

func (o *OwnXID) recordFailure(f *failure) error {
	if o == nil {
		return nil
	}
	if f.isUnsent {
		o.attempts.Add(-1)
	} else if f.code() == pb.ErrorDetail_INTERRUPTED {
		o.mayHaveRun.Store(true)
	}
	offered := readOffer(f.headers)
	if offered == nil || !f.detail.GetFrozen() || xids.BornMs(o.ID) >= offered.frozenBeforeMs {
		return nil
	}
	// The date has advanced at half speed since the lost cluster stopped.
	isNew := time.Since(o.madeAt).Milliseconds()/2 < offered.dateMs-offered.frozenBeforeMs
	if !isNew && o.attempts.Load() > 1 {
		return nil
	}
	o.isFrozen.Store(true)
	return ErrFrozen
}

// qualify hides a refusal that an earlier attempt need not have met.
func (o *OwnXID) qualify(f *failure) error {
	r := f.refusal()
	mayBeNew := r.Code == "OVERLOADED" || r.Code == "FORBIDDEN" || r.Code == "EXPIRED" || f.status == codes.Unimplemented
	if o.MayHaveRun() && mayBeNew {
		return fmt.Errorf("an attempt had no reply, and a later one was refused: %v", r)
	}
	return r
}

// MayHaveRun reports whether an attempt has failed in a way that leaves its effect open.
func (o *OwnXID) MayHaveRun() bool {
	return o != nil && o.mayHaveRun.Load()
}
