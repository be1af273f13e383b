// A member of the group in tools/test/chaos/groups.py, which describes its arguments and its output. It has no classic mode.
package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	name := os.Args[3]
	on := func(event string) func(context.Context, *kgo.Client, map[string][]int32) {
		return func(_ context.Context, _ *kgo.Client, partitions map[string][]int32) {
			for _, partition := range partitions["mixed"] {
				fmt.Println(name, event, partition)
			}
		}
	}
	client, err := kgo.NewClient(kgo.SeedBrokers(strings.Split(os.Args[1], ",")...), kgo.ServerSideBalancer(),
		kgo.ConsumerGroup("mixed"), kgo.ConsumeTopics("mixed"), kgo.AutoCommitInterval(200*time.Millisecond),
		kgo.OnPartitionsAssigned(on("takes")), kgo.OnPartitionsRevoked(on("releases")), kgo.OnPartitionsLost(on("loses")))
	if err != nil {
		panic(err)
	}
	defer client.Close()
	running, stop := context.WithCancel(context.Background())
	go func() {
		io.Copy(io.Discard, os.Stdin)
		stop()
	}()
	for running.Err() == nil {
		client.PollFetches(running).EachRecord(func(record *kgo.Record) { fmt.Println(name, "reads", record.Partition, record.Offset) })
	}
}
