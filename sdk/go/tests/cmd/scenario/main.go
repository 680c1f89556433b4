// The driver for tests/scenarios, with pgx and go-sql-driver/mysql.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"

	"verdict"
	"verdict-tests/support"
)

type object = map[string]any

type step struct {
	Resource, Kind, Tag, Refuse string
	After                       []int
	Value                       json.RawMessage `json:",omitempty"`
	Bytes                       []byte
	Letters                     int
	Retryable                   bool
	SleepMs                     int  `json:"sleep_ms"`
	FailOnce                    bool `json:"fail_once"`
}

type request struct {
	Do, Key, JSON, Bytes, Database string
	Steps                          []step
	Rollback                       bool
	Work                           []struct{ Resource, URL, SQL string }
}

var (
	ctx      = context.Background()
	failed   sync.Map
	last     verdict.Status
	transfer *verdict.Tx
	postgres = map[string]*verdict.Resource[pgx.Tx]{}
	mariadb  = map[string]*verdict.Resource[*sql.Tx]{}
)

func main() { support.Drive(answer) }

func answer(client *verdict.Client, r request) any {
	switch r.Do {
	case "serve":
		for _, name := range []string{r.JSON, r.Bytes} {
			table := verdict.BranchTable[pgx.Tx, step, []byte]{Resource: verdict.Pgx(name, support.OpenPgx(r.Database)), Do: run, Undo: undo}
			support.Check(support.Must(client.NewServer(ctx, table)).Attach(ctx))
		}
		return object{}
	case "saga", "wait":
		return describeStatus(runSaga(client, r))
	case "get":
		return describeStatus(client.Lookup(ctx, last.XID))
	case "atomic":
		return describe(runAtomic(client, r))
	case "transfer":
		if err := beginTransfer(client, r); err != nil {
			return describe(err)
		}
		return object{"xid": transfer.XID()}
	case "commit":
		return describe(transfer.Commit(ctx))
	}
	panic("unknown request " + r.Do)
}

func run(_ context.Context, _ pgx.Tx, call verdict.Call[step]) ([]byte, error) {
	s := call.Input
	if s.Bytes != nil {
		return s.Bytes, nil
	}
	time.Sleep(time.Duration(s.SleepMs) * time.Millisecond)
	support.Send(object{"call": fmt.Sprint("run ", call.Number), "tag": s.Tag, "seen": values(call.Results)})
	switch _, hasFailed := failed.Swap(call.Key, true); {
	case s.Refuse != "":
		return nil, &verdict.Refusal{Code: s.Refuse, Reason: "refused by the scenario", Retryable: s.Retryable}
	case s.FailOnce && !hasFailed:
		return nil, errors.New("failed by the scenario")
	case s.Letters > 0:
		return json.Marshal(strings.Repeat("x", s.Letters))
	}
	return s.Value, nil
}

func undo(_ context.Context, _ pgx.Tx, call verdict.Call[step], result []byte) error {
	support.Send(object{"call": fmt.Sprint("undo ", call.Number), "tag": call.Input.Tag, "seen": values(verdict.Results{call.Number: result})})
	return nil
}

func runSaga(client *verdict.Client, r request) (verdict.Status, error) {
	saga := client.NewSaga(verdict.SagaOptions{Key: r.Key})
	for _, s := range r.Steps {
		var after verdict.StepOption
		if s.After != nil {
			after = verdict.After(s.After...)
		}
		switch resource := verdict.Step[step, any](s.Resource); s.Kind {
		case "pivot":
			resource.AddPivot(saga, s, after)
		case "retriable":
			resource.AddRetriable(saga, s, after)
		default:
			resource.Add(saga, s, after)
		}
	}
	if r.Do == "saga" {
		return saga.Run(ctx)
	}
	handle, err := saga.Start(ctx)
	if err != nil {
		return verdict.Status{}, err
	}
	return handle.Wait(ctx)
}

func runAtomic(client *verdict.Client, r request) error {
	xid, unwanted := verdict.XID{}, errors.New("not wanted")
	err := client.Run(ctx, func(_ context.Context, tx *verdict.Tx) error {
		for _, s := range r.Steps {
			support.Check(tx.Add(s.Resource, s))
		}
		if xid = tx.XID(); r.Rollback {
			return unwanted
		}
		return nil
	}, verdict.WithKey(r.Key))
	if err == unwanted {
		return support.Must(client.Lookup(ctx, xid)).Aborted
	}
	return err
}

func beginTransfer(client *verdict.Client, r request) (err error) {
	var key verdict.TxOption
	if r.Key != "" {
		key = verdict.WithKey(r.Key)
	}
	if transfer, err = client.Begin(ctx, key); err != nil {
		return err
	}
	for i, work := range r.Work {
		if name := fmt.Sprint(i, work.URL); support.IsPostgres(work.URL) {
			if postgres[name] == nil {
				postgres[name] = verdict.Pgx(work.Resource, support.OpenPgx(work.URL))
			}
			support.Must(support.Must(postgres[name].Enlist(ctx, transfer, nil)).Exec(ctx, work.SQL))
		} else {
			if mariadb[name] == nil {
				mariadb[name] = verdict.MySQL(work.Resource, support.OpenSQL(work.URL))
			}
			support.Must(support.Must(mariadb[name].Enlist(ctx, transfer, nil)).Exec(work.SQL))
		}
	}
	return nil
}

func describe(err error) object {
	switch err := err.(type) {
	case nil:
		return object{"outcome": "COMMITTED"}
	case *verdict.AbortedError:
		return object{"outcome": "ABORTED", "code": err.Code, "source_code": err.SourceCode, "reason": err.Reason, "retryable": err.Retryable}
	case *verdict.RefusedError:
		return object{"error": err.Code}
	case *verdict.ExistingError:
		return object{"error": "EXISTING"}
	case *verdict.UnknownError:
		return object{"error": "UNKNOWN"}
	}
	panic(err)
}

func describeStatus(status verdict.Status, err error) object {
	reply, raw := describe(err), map[int][]int{}
	for number, data := range status.Results {
		for _, each := range data {
			raw[number] = append(raw[number], int(each))
		}
	}
	last, reply["results"], reply["raw"], reply["dropped"] = status, values(status.Results), raw, status.ResultsDropped
	return reply
}

func values(results verdict.Results) map[int]any {
	found := map[int]any{}
	for number := range results {
		var value any
		if results.Decode(number, &value) != nil {
			found[number] = "not JSON"
		} else if value != nil {
			found[number] = value
		}
	}
	return found
}
