package tests

import (
	"context"
	"database/sql"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"verdict"
	pb "verdict/v1"
	"verdict/verdicttest"
)

func listen() net.Listener { return must(net.Listen("tcp", "127.0.0.1:0")) }

// The collector would close a reservation that nothing refers to.
var reservations sync.Map

// freeAddress reserves a block of ports, as tests/support/rig/ports.py describes.
func freeAddress() string {
	const first, end, block = 10_096, 32_000, 16
	for {
		address := fmt.Sprint("127.0.0.1:", first+block*rand.N((end-first)/block))
		reservation, err := net.ListenPacket("udp", address)
		if err != nil {
			continue
		}
		reservations.Store(address, reservation)
		if listener, err := net.Listen("tcp", address); err == nil {
			listener.Close()
			return address
		}
	}
}

func dial(t *testing.T, address string, options ...grpc.DialOption) *grpc.ClientConn {
	conn := must(grpc.NewClient(address, append([]grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials())}, options...)...))
	t.Cleanup(func() { conn.Close() })
	return conn
}

// serve lets the test call the participant in the place of a leader.
func serve(t *testing.T, client *verdict.Client, participant verdict.Participant) pb.ParticipantClient {
	listener := listen()
	if client == nil {
		client = must(verdict.NewClient(verdict.Config{Nodes: []string{listener.Addr().String()}}))
		t.Cleanup(func() { client.Close() })
	}
	go must(client.NewServer(ctx, participant)).Serve(listener)
	return pb.NewParticipantClient(dial(t, listener.Addr().String()))
}

func TestParticipantCheck(t *testing.T) {
	t.Parallel()
	program := t.TempDir() + "/conforming"
	run(t, "", "go", "build", "-o", program, "./cmd/conforming")
	for _, kind := range []string{"postgres", "mariadb"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			address, command := freeAddress(), fmt.Sprintf("GORACE='halt_on_error=1 atexit_sleep_ms=0' exec %s %s ", program, newBook(t, kind).url)
			t.Log(run(t, "", binary, "participant", "check", "http://"+address, "--payload=work", "--refused=no", "--read-only=read",
				"--run", command+address, "--effects", command+"effects"))
		})
	}
}

func TestRecordsAreListedAndPurged(t *testing.T) {
	var vectors struct {
		Listings []struct {
			Participant string
			Horizon     uint64 `json:"horizon_ms"`
			Rows        [][3]any
			Pages       []struct{ Payload, Result string }
		} `json:"record_listings"`
	}
	check(json.Unmarshal(must(os.ReadFile("../../vectors.json")), &vectors))
	equal(t, len(vectors.Listings), 2)
	inEachDatabase(t, func(t *testing.T, b book) {
		for _, v := range vectors.Listings {
			must(b.Exec("DROP TABLE IF EXISTS verdict_branch, verdict_stamp, verdict_horizon"))
			participant, prepared := verdict.Participant(wallet(b)), 1
			if v.Participant == "external step" {
				do := func(context.Context, verdict.Call[int]) (int, error) { return 0, nil }
				participant, prepared = verdict.ExternalStep[*sql.Tx, int, int]{Resource: b.resource("wallet"), Do: do}, 0
			}
			leader, xid := serve(t, nil, participant), must(verdict.ParseXID("00000000-0000-7000-8000-000000000000"))
			must(b.Exec(fmt.Sprint("UPDATE verdict_horizon SET horizon_ms = ", v.Horizon)))
			for _, row := range v.Rows {
				literal := map[bool]string{true: `'\x`, false: "X'"}[b.kind == "postgres"] + strings.ReplaceAll(row[0].(string), "-", "")
				must(b.Exec(fmt.Sprintf("INSERT INTO verdict_branch (xid, number, state, payload, keep_until_ms) VALUES (%s', %.f, %.f, '', 0)",
					literal, row[1], row[2])))
			}
			request := &pb.OnePhaseRequest{Stamp: &pb.Stamp{Cluster: xid[:]}, Branch: &pb.BranchId{Xid: xid[:]}, Resource: "wallet", Fence: true}
			for _, page := range v.Pages {
				request.Payload = must(hex.DecodeString(page.Payload))
				equal(t, hex.EncodeToString(must(leader.CommitOnePhase(ctx, request)).Result), page.Result)
			}
			request.Stamp.HorizonMs = v.Horizon + 1000
			must(leader.CommitOnePhase(ctx, request))
			waitFor(t, func() bool { return b.value("SELECT count(*) FROM verdict_branch") == prepared })
			equal(t, b.value("SELECT horizon_ms FROM verdict_horizon"), int(request.Stamp.HorizonMs))
		}
	})
}

func TestATableOfFormat1IsMigratedAndALaterOneRefused(t *testing.T) {
	inEachDatabase(t, func(t *testing.T, b book) {
		client := must(verdict.NewClient(verdict.Config{Nodes: []string{freeAddress()}}))
		defer client.Close()
		must(client.NewServer(ctx, wallet(b))).Close()
		must(b.Exec("ALTER TABLE verdict_branch DROP COLUMN result"))
		must(b.Exec("UPDATE verdict_stamp SET format = 1"))
		must(client.NewServer(ctx, wallet(b))).Close()
		equal(t, b.value("SELECT format + (SELECT count(result) FROM verdict_branch) FROM verdict_stamp"), 2)
		must(b.Exec("UPDATE verdict_stamp SET format = 3"))
		fails[error](t, second(client.NewServer(ctx, wallet(b))), "format 3")
	})
}

func TestAParticipantAsksForAnOutcomeThatNobodySends(t *testing.T) {
	t.Parallel()
	b := newBook(t, "postgres")
	node := verdicttest.Start(t, sagaResources)
	tx := must(node.Client.Begin(ctx, verdict.WithTimeout(patience)))
	check(tx.Rollback(ctx))
	xid, status := tx.XID(), must(pb.NewOperatorClient(dial(t, node.Address)).ClusterStatus(ctx, &pb.ClusterStatusRequest{}))
	request := &pb.PrepareRequest{
		Stamp: &pb.Stamp{Cluster: status.Cluster}, Branch: &pb.BranchId{Xid: xid[:], Number: 1}, Resource: "wallet", Payload: []byte("5"),
	}
	equal(t, must(serve(t, node.Client, wallet(b)).Prepare(ctx, request)).Vote, pb.Vote_PREPARED)
	waitFor(t, func() bool { return b.balance() == 100 })
}

func firstStep() *pb.PrepareRequest {
	xid := must(verdict.ParseXID("019b2dcd-7c7a-7000-8000-000000000001"))
	return &pb.PrepareRequest{
		Stamp: &pb.Stamp{Cluster: xid[:]}, Branch: &pb.BranchId{Xid: xid[:], Number: 1}, Resource: "wallet", Payload: []byte("5"),
	}
}

func outcomeOf(step *pb.PrepareRequest, resource string) *pb.SettleRequest {
	return &pb.SettleRequest{Stamp: step.Stamp, Branch: step.Branch, Resource: resource}
}

func TestAResourceEndsNoBranchOfAnotherOneInItsTable(t *testing.T) {
	inEachDatabase(t, func(t *testing.T, b book) {
		other := wallet(b)
		other.Resource = b.resource("seats")
		own, foreign, step := serve(t, nil, wallet(b)), serve(t, nil, other), firstStep()
		equal(t, must(own.Prepare(ctx, step)).Vote, pb.Vote_PREPARED)
		fails[error](t, second(foreign.Commit(ctx, outcomeOf(step, "seats"))), "belongs to wallet")
		fails[error](t, second(foreign.Rollback(ctx, outcomeOf(step, "seats"))), "belongs to wallet")
		equal(t, b.balance(), 95)
		must(own.Rollback(ctx, outcomeOf(step, "wallet")))
		equal(t, b.balance(), 100)
	})
}

func TestAnExternalStepTellsWhenItHasNoRecordToUndo(t *testing.T) {
	inEachDatabase(t, func(t *testing.T, b book) {
		leader := serve(t, nil, verdict.ExternalStep[*sql.Tx, int, int]{
			Resource: b.resource("wallet"),
			Do:       func(context.Context, verdict.Call[int]) (int, error) { return 0, nil },
			Undo:     func(context.Context, verdict.Call[int], int) error { return nil },
		})
		known, unknown := firstStep(), firstStep()
		known.Step, unknown.Branch.Number = &pb.StepContext{}, 2
		equal(t, must(leader.Prepare(ctx, known)).Vote, pb.Vote_PREPARED)
		for range 2 {
			equal(t, must(leader.Rollback(ctx, outcomeOf(known, "wallet"))).Reason.GetText(), "")
			equal(t, must(leader.Rollback(ctx, outcomeOf(unknown, "wallet"))).Reason.GetText(), "VERDICT_NO_RECORD")
		}
	})
}

func TestAnInputIsNotInTheTextOfPostgresStatements(t *testing.T) {
	t.Parallel()
	b := newBook(t, "postgres")
	leader, step := serve(t, nil, wallet(b)), firstStep()
	must(b.Exec(`CREATE TABLE seen (query text);
		CREATE FUNCTION see() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO seen VALUES (current_query()); RETURN NULL; END';
		CREATE TRIGGER see AFTER UPDATE ON verdict_branch FOR EACH ROW EXECUTE FUNCTION see()`))
	step.Payload = []byte("        5")
	equal(t, must(leader.Prepare(ctx, step)).Vote, pb.Vote_PREPARED)
	equal(t, b.value("SELECT count(*) FROM seen"), 1)
	equal(t, b.value("SELECT count(*) FROM seen WHERE query LIKE '%"+hex.EncodeToString(step.Payload)+"%'"), 0)
}
