// Closed load of puts at the leader of an etcd cluster. Prints one line of JSON, like `verdict bench`.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
)

const valueBytes = 100

func main() {
	nodes := flag.String("nodes", "", "addresses of the nodes, separated by commas")
	clients := flag.Int("clients", 64, "puts that are under way at a time")
	warmUp := flag.Duration("warm-up", 2*time.Second, "load before the measurement")
	duration := flag.Duration("duration", 5*time.Second, "length of the measurement")
	flag.Parse()

	// All clients share a connection, so that gRPC writes many calls at once.
	leader := connect(findLeader(strings.Split(*nodes, ",")))
	from := time.Now().Add(*warmUp)
	until := from.Add(*duration)
	ctx, cancel := context.WithDeadline(context.Background(), until.Add(10*time.Second))
	defer cancel()

	latencies := make([][]time.Duration, *clients)
	var running sync.WaitGroup
	for client := range latencies {
		running.Go(func() {
			latencies[client] = putUntil(ctx, leader, fmt.Sprintf("%x/%d", from.Unix(), client), from, until)
		})
	}
	running.Wait()
	report(slices.Concat(latencies...), *duration)
}

func connect(nodes ...string) *etcd.Client {
	client, err := etcd.New(etcd.Config{Endpoints: nodes})
	if err != nil {
		log.Fatalf("cannot connect to %v: %v", nodes, err)
	}
	return client
}

func findLeader(nodes []string) string {
	client := connect(nodes...)
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	for _, node := range nodes {
		status, err := client.Status(ctx, node)
		if err != nil {
			log.Fatalf("cannot read the status of %s: %v", node, err)
		}
		if status.Leader == status.Header.MemberId {
			return node
		}
	}
	log.Fatalf("none of %v is the leader", nodes)
	return ""
}

// Returns the latencies of the puts that ended between from and until.
func putUntil(ctx context.Context, leader *etcd.Client, prefix string, from, until time.Time) []time.Duration {
	value := strings.Repeat("v", valueBytes)
	var latencies []time.Duration
	for number := 0; ; number++ {
		began := time.Now()
		if _, err := leader.Put(ctx, fmt.Sprintf("%s/%08d", prefix, number), value); err != nil {
			log.Fatalf("a put failed: %v", err)
		}
		ended := time.Now()
		if ended.After(until) {
			return latencies
		}
		if ended.After(from) {
			latencies = append(latencies, ended.Sub(began))
		}
	}
}

func report(latencies []time.Duration, duration time.Duration) {
	if len(latencies) == 0 {
		log.Fatal("no put ended during the measurement")
	}
	slices.Sort(latencies)
	count := float64(len(latencies))
	quantileMs := func(share float64) float64 { return latencies[int(math.Ceil(share*count))-1].Seconds() * 1000 }
	err := json.NewEncoder(os.Stdout).Encode(map[string]any{
		"rate":       count / duration.Seconds(),
		"failed":     0, // A failed put ends the program.
		"latency_ms": map[string]float64{"p50": quantileMs(0.5), "p99": quantileMs(0.99)},
	})
	if err != nil {
		log.Fatal(err)
	}
}
