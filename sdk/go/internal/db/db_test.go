package db

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"verdict/internal/vectors"
	"verdict/internal/xids"
)

func TestNames(t *testing.T) {
	type vector struct {
		Cluster                                vectors.Hex
		Branch, Format                         uint32
		XID, Resource, Gtrid, Bqual, Gid, Name string
	}
	for _, v := range append(vectors.Read[[]vector](t, "xa"), vectors.Read[[]vector](t, "postgres")...) {
		xid, _ := xids.Parse(v.XID)
		name := Name{Cluster: v.Cluster, XID: xid, Number: v.Branch, Resource: v.Resource}
		isSameXA := strings.EqualFold(name.xaKey()+xaFormat, fmt.Sprintf("X'%s',X'%s'%d", v.Gtrid, v.Bqual, v.Format))
		if name.gid() != "'"+v.Gid+v.Name+"'" || v.Name == "" && !isSameXA {
			t.Errorf("%+v: %s %s", v, name.gid(), name.xaKey())
		}
	}
}

func TestSessionNames(t *testing.T) {
	type vector struct {
		Cluster        vectors.Hex
		XID, Own, Name string
		Seconds        int
	}
	for _, v := range vectors.Read[[]vector](t, "session_names") {
		xid, _ := xids.Parse(v.XID)
		if name := (Name{Cluster: v.Cluster, XID: xid}).forSession(v.Own); v.Seconds == 0 && name != v.Name {
			t.Errorf("%+v: %s", v, name)
		}
	}
}

type scripted struct {
	Session
	replies map[string]Rows
}

func (s scripted) Run(_ context.Context, statements ...string) (Rows, error) {
	return s.replies[statements[len(statements)-1]], nil
}

func TestEvidence(t *testing.T) {
	for _, v := range vectors.Read[[]struct{ Transaction, System, Timeline, Position, Payload string }](t, "evidence") {
		replies := map[string]Rows{selectState: {{"open", v.Transaction, "", v.Position}}, selectIdentity: {{v.System, v.Timeline}}}
		b := &postgresBranch{Session: scripted{replies: replies}, pool: &Pool{}}
		b.check(t.Context())
		if _, evidence, _ := b.prepare(t.Context()); evidence != v.Payload {
			t.Errorf("%+v: %s", v, evidence)
		}
	}
}

func TestSharedSQL(t *testing.T) {
	if servers := vectors.Read[map[string]string](t, "database_servers"); servers["postgres"] != postgresServer || servers["mysql"] != mysqlServer {
		t.Error(servers)
	}
	if expected := vectors.Read[string](t, "postgres_position"); expected != position {
		t.Error(expected)
	}
	for _, name := range []string{"db/verdict_branches_mysql.sql", "participant/verdict_branch.sql", "participant/verdict_branch_mysql.sql"} {
		if string(vectors.File(t, "go/internal/"+name)) != string(vectors.File(t, "typescript"+name[strings.Index(name, "/"):])) {
			t.Error("copy", name, "again")
		}
	}
}
