// The driver for tests/scenarios/differential.
package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math"
	"strings"
	"time"

	"verdict"
	"verdict-tests/support"
)

type step struct {
	Do, Text, End       string
	N                   int
	Ignore, Fail, Begin bool
	Steps               []step
}

type request struct {
	Do, Stack, End string
	Run            int
	Database       struct{ Kind, URL, Resource string }
	Second         *struct {
		URL, Resource, SQL string
		IsFirst            bool `json:"is_first"`
	}
	Setup struct {
		Isolation struct{ Way, Level string }
		ReadOnly  struct{ Way string } `json:"read_only"`
		HasSpare  bool                 `json:"spare_connection"`
	}
	Steps, Afterwards []step
}

var (
	ctx       = context.Background()
	errWanted = errors.New("the program has failed on purpose")
)

func main() { support.Drive(answer) }

func answer(client *verdict.Client, r request) any {
	if r.Do == "stacks" {
		all, ways := []string{"postgres", "mariadb", "mysql"}, []string{"options", "pool"}
		can := func(databases []string, steps ...string) any {
			steps = append(steps, "commit", "rollback", "cancel", "stream", "half_stream", "pool")
			return map[string]any{"databases": databases, "steps": steps, "isolation": ways, "read_only": ways}
		}
		return map[string]any{"pgx": can(all[:1], "nested", "put"), "database/sql": can(all, "put"), "gorm": can(all, "nested", "put")}
	}
	options, parameters := r.settings()
	size := map[bool]int{false: 1, true: 2}[r.Setup.HasSpare]
	s, outside := stacks[r.Stack](r.Database.Resource, r.Database.URL, size, parameters), openSQL("outside", r.Database.URL, 1, nil)
	defer s.close()
	defer outside.close()
	p := program{run: r.Run, pool: s.pool, outside: outside.pool, saw: []any{}}
	var err error
	if r.Second == nil {
		err = s.transact(options, func(h handle) error { return end(p.perform(h, r.Steps), r.End) })
	} else {
		err = runAsBranch(client, r, func(tx *verdict.Tx) error {
			h, err := s.enlist(tx, options)
			if err != nil {
				return err
			}
			return p.perform(h, r.Steps)
		})
	}
	reply := map[string]any{"outcome": "rolled back", "error": fmt.Sprint(err), "saw": p.saw}
	if err == nil {
		reply["outcome"] = "committed"
	} else if errors.As(err, new(*verdict.UnknownError)) || errors.As(err, new(*verdict.HeuristicError)) {
		reply["outcome"] = "unknown"
	}
	p.saw = []any{}
	for _, use := range r.Afterwards {
		if use.Begin {
			err = s.transact(&sql.TxOptions{}, func(h handle) error { return end(p.perform(h, use.Steps), use.End) })
		} else {
			err = p.perform(s.pool, use.Steps)
		}
		if err != nil && err != errWanted {
			p.saw = append(p.saw, "error")
		}
	}
	reply["afterwards"] = p.saw
	return reply
}

func end(err error, how string) error {
	if err == nil && how != "commit" {
		return errWanted
	}
	return err
}

func runAsBranch(client *verdict.Client, r request, work func(*verdict.Tx) error) error {
	second := openPgx(r.Second.Resource, r.Second.URL, 1, nil)
	defer second.close()
	parts := []func(*verdict.Tx) error{work, func(tx *verdict.Tx) error {
		_, err := support.Must(second.enlist(tx, nil)).sql(ctx, r.Second.SQL)
		return err
	}}
	if r.Second.IsFirst {
		parts[0], parts[1] = parts[1], parts[0]
	}
	return client.Run(ctx, func(_ context.Context, tx *verdict.Tx) error {
		if err := parts[0](tx); err != nil {
			return err
		}
		return end(parts[1](tx), r.End)
	})
}

func (r request) settings() (options *sql.TxOptions, parameters []string) {
	options, level := &sql.TxOptions{ReadOnly: r.Setup.ReadOnly.Way == "options"}, r.Setup.Isolation.Level
	prefix := map[string]string{"postgres": "default_transaction", "mariadb": "tx", "mysql": "transaction"}[r.Database.Kind]
	if r.Setup.ReadOnly.Way == "pool" {
		parameters = append(parameters, prefix+"_read_only=1")
	}
	switch {
	case r.Setup.Isolation.Way == "options":
		for !strings.EqualFold(options.Isolation.String(), level) {
			options.Isolation++
		}
	case level != "" && r.Database.Kind == "postgres":
		parameters = append(parameters, prefix+"_isolation="+strings.ReplaceAll(level, " ", "%20"))
	case level != "":
		parameters = append(parameters, prefix+"_isolation='"+strings.ReplaceAll(level, " ", "-")+"'")
	}
	return options, parameters
}

type program struct {
	run           int
	pool, outside handle
	saw           []any
}

func (p *program) perform(h handle, steps []step) error {
	for _, s := range steps {
		var rows []string
		var err error
		switch s.Do {
		case "sql":
			rows, err = h.sql(ctx, s.Text)
		case "outside":
			rows, err = p.outside.sql(ctx, s.Text)
		case "stream":
			rows, err = h.stream(s.Text, math.MaxInt)
		case "half_stream":
			rows, err = h.stream(s.Text, 1)
		case "pool":
			pool := p.pool
			if h.pool != nil {
				pool = h.pool()
			}
			rows, err = pool.sql(ctx, s.Text)
		case "put":
			err = h.put(p.run, s.N)
		case "commit":
			err = h.commit()
		case "rollback":
			err = h.rollback()
		case "cancel":
			short, cancel := context.WithTimeout(ctx, 20*time.Millisecond)
			_, err = h.sql(short, s.Text)
			cancel()
			err = errors.Join(err, errWanted)
		case "nested":
			err = h.nested(func(h handle) error { return end(p.perform(h, s.Steps), map[bool]string{false: "commit"}[s.Fail]) })
		default:
			panic("unknown step " + s.Do)
		}
		if err != nil && !s.Ignore && s.Do != "nested" {
			return err
		} else if err != nil {
			p.saw = append(p.saw, "error")
		} else if isQuery(s.Text) {
			p.saw = append(p.saw, append([]string{}, rows...))
		}
	}
	return nil
}

func isQuery(text string) bool { return strings.HasPrefix(text, "SELECT") }
