package rpc

import (
	"context"
	"slices"
	"sync"
	"time"

	"verdict/internal/xids"
	pb "verdict/v1"
)

const (
	holdEvery   = 400 * time.Millisecond
	xidsPerHold = 4096
)

type holds struct {
	mu    sync.Mutex
	since map[xids.ID]time.Time
}

// Hold tells the cluster that the application of a transaction is alive, until any release for it is called.
func (c *Caller) Hold(id xids.ID) (release func()) {
	h := &c.holds
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.since == nil {
		h.since = map[xids.ID]time.Time{}
	}
	if _, isHeld := h.since[id]; !isHeld {
		h.since[id] = time.Now()
	}
	return func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		delete(h.since, id)
	}
}

// due returns all xids once the oldest needs a hold, and the time until the next look.
func (h *holds) due() (ids [][]byte, pause time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	pause = holdEvery
	for id, since := range h.since {
		ids, pause = append(ids, id[:]), min(pause, holdEvery-time.Since(since))
	}
	if pause > 0 {
		return nil, pause
	}
	return ids, holdEvery
}

func (c *Caller) sendHolds() {
	for {
		ids, pause := c.holds.due()
		isFirst := true
		for chunk := range slices.Chunk(ids, xidsPerHold) {
			// A silent leader would swallow the hold, and the next one would abort the transactions.
			for _, address := range c.routes.all() {
				if n, err := c.connect(address); err == nil {
					isSilent := isFirst && n.isHoldUnanswered.Load()
					c.spawn(func() { c.sendHold(n, chunk, isSilent) })
				}
			}
			isFirst = false
		}
		if !Sleep(c.ctx, pause) {
			return
		}
	}
}

func (c *Caller) sendHold(n *node, ids [][]byte, isSilent bool) {
	sentAt, reply := time.Now(), &pb.HoldResponse{}
	n.mu.Lock()
	isPaused := sentAt.Before(n.holdsPaused)
	n.mu.Unlock()
	if isPaused {
		return
	}
	ctx, cancel := context.WithTimeout(c.ctx, time.Second)
	defer cancel()
	call := Call{Method: pb.Holds_Hold_FullMethodName, Request: &pb.HoldRequest{Xids: ids}, Reply: reply}
	n.isHoldUnanswered.Store(true)
	if isSilent {
		c.spawn(func() {
			again := Call{Method: call.Method, Request: call.Request, Reply: &pb.HoldResponse{}}
			if c.redial(n.address, &n.holds, again, n.isHoldUnanswered.Load) {
				n.isHoldUnanswered.Store(false)
			}
		})
	}
	headers, f := c.invoke(ctx, n.holds.Load(), call)
	if f == nil || f.detail != nil {
		n.isHoldUnanswered.Store(false)
	}
	c.learn(headers)
	if reply.PauseMs > 0 {
		n.mu.Lock()
		defer n.mu.Unlock()
		n.holdsPaused = sentAt.Add(time.Duration(reply.PauseMs) * time.Millisecond)
	}
}
