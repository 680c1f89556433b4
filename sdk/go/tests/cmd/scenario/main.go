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
	Rollback, Throws               bool
	Work                           []work
	Attempts                       int
	TimeoutMs                      int `json:"timeout_ms"`
	TotalTimeoutMs                 int `json:"total_timeout_ms"`
}

type work struct {
	Resource, URL, SQL string
	Serializable       bool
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
	case "retry":
		return retry(client, r)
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
	for i, w := range r.Work {
		support.Check(w.run(ctx, transfer, i))
	}
	return nil
}

func (w work) run(ctx context.Context, tx *verdict.Tx, index int) error {
	name, options := fmt.Sprint(index, w.URL), &sql.TxOptions{}
	if w.Serializable {
		options.Isolation = sql.LevelSerializable
	}
	if support.IsPostgres(w.URL) {
		if postgres[name] == nil {
			postgres[name] = verdict.Pgx(w.Resource, support.OpenPgx(w.URL))
		}
		db, err := postgres[name].Enlist(ctx, tx, options)
		if err == nil {
			_, err = db.Exec(ctx, w.SQL)
		}
		return err
	}
	if mariadb[name] == nil {
		mariadb[name] = verdict.MySQL(w.Resource, support.OpenSQL(w.URL))
	}
	db, err := mariadb[name].Enlist(ctx, tx, options)
	if err == nil {
		_, err = db.ExecContext(ctx, w.SQL)
	}
	return err
}

func retry(client *verdict.Client, r request) object {
	options := []verdict.TxOption{verdict.WithAttempts(r.Attempts)}
	if r.Key != "" {
		options = append(options, verdict.WithKey(r.Key))
	}
	if r.TimeoutMs != 0 {
		options = append(options, verdict.WithTimeout(time.Duration(r.TimeoutMs)*time.Millisecond))
	}
	limited := ctx
	if r.TotalTimeoutMs != 0 {
		var cancel context.CancelFunc
		limited, cancel = context.WithTimeout(ctx, time.Duration(r.TotalTimeoutMs)*time.Millisecond)
		defer cancel()
	}
	attempts, ownError := 0, errors.New("returned by the scenario")
	err := client.Retrying(limited, func(ctx context.Context, tx *verdict.Tx) error {
		attempts++
		for i, w := range r.Work {
			w.SQL = strings.ReplaceAll(w.SQL, "{attempt}", fmt.Sprint(attempts))
			if err := w.run(ctx, tx, i); err != nil {
				return err
			}
		}
		if r.Throws {
			return ownError
		}
		return nil
	}, options...)
	end := "failed"
	switch {
	case err == nil:
		end = "committed"
	case err == ownError:
		end = "own error"
	case errors.As(err, new(*verdict.ExistingError)):
		end = "existing"
	}
	return object{"end": end, "attempts": attempts, "text": fmt.Sprint(err)}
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
