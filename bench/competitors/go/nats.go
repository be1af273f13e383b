package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/synadia-io/orbit.go/jetstreamext"
)

const (
	ackTimeout = time.Minute
	// Streams are created concurrently, so that their fsyncs overlap.
	concurrentRequests = 64
)

// connectNATS creates a stream for each log, unless it exists.
// Its writer publishes directly to the server that leads the stream.
func connectNATS(addresses []string, logs int) writer {
	servers := map[string]jetstream.JetStream{}
	var admin jetstream.JetStream
	for _, address := range addresses {
		connection, err := nats.Connect(address, nats.NoReconnect())
		for ; err != nil; connection, err = nats.Connect(address, nats.NoReconnect()) {
			time.Sleep(50 * time.Millisecond) // The server is still starting.
		}
		// The writers bound the records in flight, so the client needs no limit of its own.
		admin = must(jetstream.New(connection, jetstream.WithPublishAsyncMaxPending(math.MaxInt32)))
		servers[connection.ConnectedServerName()] = admin
	}
	// Requests are lost until the cluster has elected its metadata leader, so the first stream is created alone.
	createStream(admin, 0)
	forEachLog(logs, func(logIndex int) { createStream(admin, logIndex) })
	leaders := make([]string, logs)
	forEachLog(logs, func(logIndex int) { leaders[logIndex] = awaitLeader(admin, logIndex) })
	return func(logIndex, window int, load request, meter *meter) {
		if load.Batches == 0 {
			publishAsync(servers[leaders[logIndex]], streamName(logIndex), window, load, meter)
		} else {
			publishBatched(servers[leaders[logIndex]], streamName(logIndex), window, load, meter)
		}
	}
}

// streamName is also the stream's only subject.
func streamName(logIndex int) string {
	return fmt.Sprint("s", logIndex)
}

func forEachLog(logs int, action func(logIndex int)) {
	var actions sync.WaitGroup
	permits := make(chan struct{}, concurrentRequests)
	for logIndex := range logs {
		permits <- struct{}{}
		actions.Go(func() {
			action(logIndex)
			<-permits
		})
	}
	actions.Wait()
}

// retry repeats a request until it succeeds. A cluster without a leader does not answer, so the first timeout is short.
func retry(description string, request func(context.Context) error) {
	for timeout := 500 * time.Millisecond; ; timeout = min(timeout*3/2, 4*time.Second) {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		err := request(ctx)
		cancel()
		if err == nil {
			return
		}
		log.Printf("%s: %v; retrying", description, err)
		time.Sleep(100 * time.Millisecond)
	}
}

func createStream(admin jetstream.JetStream, logIndex int) {
	name := streamName(logIndex)
	settings := jetstream.StreamConfig{
		Name: name, Subjects: []string{name}, Storage: jetstream.FileStorage, Replicas: 3, AllowBatchPublish: true,
	}
	retry("creating stream "+name, func(ctx context.Context) error {
		_, err := admin.Stream(ctx, name)
		if errors.Is(err, jetstream.ErrStreamNotFound) {
			_, err = admin.CreateStream(ctx, settings)
		}
		return err
	})
}

// awaitLeader waits until a stream has a leader and two followers that have caught up, and returns the leader's name.
func awaitLeader(admin jetstream.JetStream, logIndex int) (leader string) {
	name := streamName(logIndex)
	retry("looking up stream "+name, func(ctx context.Context) error {
		stream, err := admin.Stream(ctx, name)
		if err != nil {
			return err
		}
		cluster := stream.CachedInfo().Cluster
		if cluster == nil || cluster.Leader == "" || len(cluster.Replicas) != 2 ||
			!cluster.Replicas[0].Current || !cluster.Replicas[1].Current {
			return errors.New("no leader with two current followers")
		}
		leader = cluster.Leader
		return nil
	})
	return leader
}

// publishAsync gets an acknowledgement for each record.
func publishAsync(server jetstream.JetStream, subject string, window int, load request, meter *meter) {
	publish := func() jetstream.PubAckFuture {
		return must(server.PublishAsync(subject, meter.payload(load.Payload)))
	}
	pipeline(meter, window, publish, func(future jetstream.PubAckFuture) {
		select {
		case <-future.Ok():
		case err := <-future.Err():
			check(err)
		}
	})
}

// publishBatched uses fast-ingest batch publishing, in which the server acknowledges once per `Flow` records.
// Add blocks while Flow × MaxOutstandingAcks records are unacknowledged, which is at most the window.
func publishBatched(server jetstream.JetStream, subject string, window int, load request, meter *meter) {
	batches := min(window, load.Batches)
	flow := jetstreamext.FastPublishFlowControl{
		Flow: uint16(window / batches), MaxOutstandingAcks: uint16(batches), AckTimeout: ackTimeout,
	}
	publisher := must(jetstreamext.NewFastPublisher(server, flow, jetstreamext.WithFastPublisherErrorHandler(check)))
	var unacknowledged []instant // the send times, oldest first
	for acknowledged, running := uint64(0), true; running; {
		unacknowledged = append(unacknowledged, meter.now())
		progress := must(publisher.Add(subject, meter.payload(load.Payload)))
		for ; acknowledged < progress.AckSequence; acknowledged++ {
			running = meter.acknowledge(unacknowledged[0])
			unacknowledged = unacknowledged[1:]
		}
		if len(unacknowledged) > window {
			log.Fatalf("stream %s has %d records in flight, but its limit is %d", subject, len(unacknowledged), window)
		}
	}
	must(publisher.Close(context.Background()))
}
