// Package support has what the tests and the drivers of tests/scenarios share.
package support

import (
	"context"
	"database/sql"
	"encoding/json"
	"io"
	"net/url"
	"os"
	"strings"
	"sync"

	_ "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgxpool"
	_ "github.com/jackc/pgx/v5/stdlib"

	"verdict"
)

// Check panics after an error.
func Check(err error) {
	if err != nil {
		panic(err)
	}
}

// Must is Check for a call with a result.
func Must[T any](value T, err error) T {
	Check(err)
	return value
}

// IsPostgres takes the URL of a database.
func IsPostgres(address string) bool { return strings.HasPrefix(address, "postgres") }

// DSN returns the driver's form of a URL, with parameters such as "a=b".
func DSN(address string, parameters ...string) string {
	if IsPostgres(address) {
		return address + "?" + strings.Join(append(parameters, "sslmode=disable"), "&")
	}
	u := Must(url.Parse(address))
	return u.User.String() + "@tcp(" + u.Host + ")" + u.Path + "?" + strings.Join(parameters, "&")
}

// OpenSQL takes the arguments of DSN.
func OpenSQL(address string, parameters ...string) *sql.DB {
	return Must(sql.Open(map[bool]string{true: "pgx", false: "mysql"}[IsPostgres(address)], DSN(address, parameters...)))
}

// OpenPgx takes the arguments of DSN.
func OpenPgx(address string, parameters ...string) *pgxpool.Pool {
	return Must(pgxpool.New(context.Background(), DSN(address, parameters...)))
}

// Resource is for a pool from OpenSQL.
func Resource(name, address string, pool *sql.DB) *verdict.Resource[*sql.Tx] {
	if IsPostgres(address) {
		return verdict.Postgres(name, pool)
	}
	return verdict.MySQL(name, pool)
}

var output sync.Mutex

// Send writes a line of JSON.
func Send(message any) {
	output.Lock()
	defer output.Unlock()
	Check(json.NewEncoder(os.Stdout).Encode(message))
}

// Drive answers each request on standard input.
func Drive[Request any](answer func(*verdict.Client, Request) any) {
	var config verdict.Config
	Check(json.Unmarshal([]byte(os.Args[1]), &config))
	for client, input := Must(verdict.NewClient(config)), json.NewDecoder(os.Stdin); ; {
		var request Request
		err := input.Decode(&request)
		if err == io.EOF {
			return
		}
		Check(err)
		Send(answer(client, request))
	}
}
