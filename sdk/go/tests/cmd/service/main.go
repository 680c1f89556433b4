// Command service is the program of tests/services, with net/http and grpc-go. It uses pgx for the resource postgresql, and
// database/sql for the others.
package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"verdict"
	"verdict-tests/support"
)

type settings struct {
	Nodes            []string
	Resource, URL    string
	Pool, HTTP, GRPC int
}

type step struct {
	SQL       string `json:"sql"`
	Local     []step `json:"local"`
	Atomic    []step `json:"atomic"`
	Call      string `json:"call"`
	Tries     int    `json:"tries"`
	TimeoutMs int    `json:"timeout_ms"`
	SleepMs   int    `json:"sleep_ms"`
	Fail      string `json:"fail"`
	Status    int    `json:"status"`
	Catch     bool   `json:"catch"`
	// The steps of a call are for another program.
	Steps json.RawMessage `json:"steps"`
}

type body struct {
	Steps     []step `json:"steps"`
	Attempts  int    `json:"attempts"`
	TimeoutMs int    `json:"timeout_ms"`
}

// A statusError ends the request with an HTTP status.
type statusError int

func (e statusError) Error() string { return fmt.Sprint("status ", int(e)) }

func (e statusError) GRPCStatus() *status.Status {
	return status.New(map[statusError]codes.Code{404: codes.NotFound, 503: codes.Unavailable}[e], "as the step says")
}

type program struct {
	client   *verdict.Client
	pool     database
	web      *http.Client
	channels sync.Map
}

func milliseconds(count int) time.Duration { return time.Duration(count) * time.Millisecond }

func (p *program) runSteps(ctx context.Context, on database, steps []step) error {
	for _, each := range steps {
		err := p.runStep(ctx, on, each)
		if errors.As(err, new(statusError)) || err != nil && !each.Catch {
			return err
		}
	}
	return nil
}

func (p *program) runStep(ctx context.Context, on database, s step) error {
	switch {
	case s.SQL != "":
		return on.exec(ctx, s.SQL)
	case s.Local != nil:
		return on.transaction(ctx, func(local database) error { return p.runSteps(ctx, local, s.Local) })
	case s.Atomic != nil:
		return p.client.Run(ctx, func(ctx context.Context, _ *verdict.Tx) error { return p.runSteps(ctx, on, s.Atomic) })
	case s.Call != "":
		err := p.call(ctx, s)
		for try := 1; try < s.Tries && err != nil; try++ {
			err = p.call(ctx, s)
		}
		return err
	case s.SleepMs != 0:
		time.Sleep(milliseconds(s.SleepMs))
		return nil
	case s.Status != 0:
		return statusError(s.Status)
	}
	return errors.New(s.Fail)
}

func (p *program) call(ctx context.Context, s step) error {
	ctx, cancel := context.WithTimeout(ctx, milliseconds(cmp.Or(s.TimeoutMs, 80_000)))
	defer cancel()
	message := support.Must(json.Marshal(map[string]any{"steps": s.Steps}))
	if address, ok := strings.CutPrefix(s.Call, "grpc://"); ok {
		return p.channel(address).Invoke(ctx, "/scenario.Service/Run", &message, new([]byte), grpc.ForceCodec(bytesCodec{}))
	}
	request := support.Must(http.NewRequestWithContext(ctx, http.MethodPost, s.Call, bytes.NewReader(message)))
	request.Header.Set("Content-Type", "application/json")
	response, err := p.web.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode >= http.StatusBadRequest {
		return fmt.Errorf("%s replied with %s", s.Call, response.Status)
	}
	return nil
}

func (p *program) channel(address string) *grpc.ClientConn {
	channel, ok := p.channels.Load(address)
	if !ok {
		channel, _ = p.channels.LoadOrStore(address, support.Must(grpc.NewClient(address, grpc.WithNoProxy(),
			grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithUnaryInterceptor(verdict.OptionalUnaryClientInterceptor))))
	}
	return channel.(*grpc.ClientConn)
}

func readBody(message []byte) (read body) {
	support.Check(json.Unmarshal(message, &read))
	return read
}

func (p *program) run(w http.ResponseWriter, r *http.Request) {
	ended := statusError(http.StatusInternalServerError)
	if err := p.runSteps(r.Context(), p.pool, readBody(support.Must(io.ReadAll(r.Body))).Steps); err != nil {
		errors.As(err, &ended)
		http.Error(w, err.Error(), int(ended))
	}
}

func (p *program) begin(w http.ResponseWriter, r *http.Request) {
	order, attempts := readBody(support.Must(io.ReadAll(r.Body))), 0
	err := p.client.Retrying(r.Context(), func(ctx context.Context, _ *verdict.Tx) error {
		attempts++
		return p.runSteps(ctx, p.pool, order.Steps)
	}, verdict.WithAttempts(order.Attempts), verdict.WithTimeout(milliseconds(order.TimeoutMs)))
	reply := map[string]any{"end": "committed", "attempts": attempts}
	if err != nil {
		reply["end"], reply["text"] = "failed", err.Error()
	}
	json.NewEncoder(w).Encode(reply)
}

// bytesCodec passes a *[]byte as it is.
type bytesCodec struct{}

func (bytesCodec) Name() string                        { return "proto" }
func (bytesCodec) Marshal(message any) ([]byte, error) { return *message.(*[]byte), nil }

func (bytesCodec) Unmarshal(data []byte, message any) error {
	*message.(*[]byte) = bytes.Clone(data)
	return nil
}

func (p *program) runWithGRPC(_ any, ctx context.Context, decode func(any) error, intercept grpc.UnaryServerInterceptor) (any, error) {
	var message []byte
	if err := decode(&message); err != nil {
		return nil, err
	}
	return intercept(ctx, message, &grpc.UnaryServerInfo{}, func(ctx context.Context, _ any) (any, error) {
		return new([]byte), p.runSteps(ctx, p.pool, readBody(message).Steps)
	})
}

func listen(port int) net.Listener {
	return support.Must(net.Listen("tcp", fmt.Sprint("127.0.0.1:", port)))
}

func main() {
	var given settings
	support.Check(json.Unmarshal([]byte(os.Args[1]), &given))
	client := support.Must(verdict.NewClient(verdict.Config{Nodes: given.Nodes}))
	web := &http.Client{Transport: verdict.OptionalTransport(&http.Transport{MaxIdleConnsPerHost: 64})}
	p := &program{client: client, pool: openDatabase(client, given), web: web}

	server := grpc.NewServer(grpc.ForceServerCodec(bytesCodec{}), grpc.UnaryInterceptor(client.UnaryServerInterceptor))
	methods := []grpc.MethodDesc{{MethodName: "Run", Handler: p.runWithGRPC}}
	server.RegisterService(&grpc.ServiceDesc{ServiceName: "scenario.Service", Methods: methods}, nil)
	go server.Serve(listen(given.GRPC))

	http.HandleFunc("POST /run", p.run)
	http.HandleFunc("POST /begin", p.begin)
	go http.Serve(listen(given.HTTP), client.Middleware(http.DefaultServeMux))
	io.Copy(io.Discard, os.Stdin)
}
