// Load generators for NATS JetStream and dragonboat, which ../clusters.py starts.
//
// A generator creates its logs and prints "ready". It then reads one request per line of standard input, runs that
// load, and prints the result as one line of JSON. Any error ends the process, so no result includes failed records.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"sync"
)

// A request describes one run of a closed loop.
type request struct {
	InFlight int     `json:"in_flight"` // records in flight, over all logs
	Payload  int     `json:"payload"`   // bytes per record
	Warmup   float64 `json:"warmup"`
	Seconds  float64 `json:"seconds"`
	// Batches is the number of batches into which a NATS publisher divides its records in flight, or 0 for none.
	Batches int `json:"batches"`
}

// A writer keeps `window` records in flight on one log until the meter ends the run, and then waits for all of them.
type writer func(logIndex, window int, load request, meter *meter)

func main() {
	nodes := flag.String("nodes", "", "the addresses of the three nodes")
	logs := flag.Int("logs", 1, "the number of streams or shards")
	replica := flag.Uint64("replica", 1, "dragonboat: the ID of this replica; replica 1 leads and generates the load")
	store := flag.String("store", "pebble", "dragonboat: the log store, pebble or tan")
	flag.Parse()
	addresses := strings.Split(*nodes, ",")
	switch flag.Arg(0) {
	case "nats":
		serve(*logs, connectNATS(addresses, *logs))
	case "dragonboat":
		serve(*logs, startDragonboat(addresses, *logs, *replica, *store))
	default:
		log.Fatal("this program has the load generators of bench/competitors/complete.py; run that script")
	}
}

// serve runs the requests from standard input until it is closed.
func serve(logs int, write writer) {
	fmt.Println("ready")
	for requests := json.NewDecoder(os.Stdin); ; {
		var load request
		err := requests.Decode(&load)
		if err == io.EOF {
			return
		}
		check(err)
		meter := newMeter(load)
		var writers sync.WaitGroup
		for logIndex := range min(logs, load.InFlight) {
			writers.Go(func() { write(logIndex, share(load.InFlight, logs, logIndex), load, meter) })
		}
		writers.Wait()
		check(json.NewEncoder(os.Stdout).Encode(meter.result()))
	}
}

// share divides `total` into `parts` that differ by at most one, and returns the part at `index`.
func share(total, parts, index int) int {
	return (total + parts - 1 - index) / parts
}

// pipeline keeps `window` records in flight, and sends another as soon as one is acknowledged.
// A log acknowledges in order, so it is enough to wait for the oldest record.
func pipeline[Future any](meter *meter, window int, send func() Future, wait func(Future)) {
	futures, sentAt := make([]Future, window), make([]instant, window)
	start := func(slot int) {
		sentAt[slot] = meter.now()
		futures[slot] = send()
	}
	for slot := range window {
		start(slot)
	}
	for slot, pending := 0, window; pending > 0; slot = (slot + 1) % window {
		wait(futures[slot])
		if meter.acknowledge(sentAt[slot]) {
			start(slot)
		} else {
			pending--
		}
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
