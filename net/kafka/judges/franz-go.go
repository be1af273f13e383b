// Produces a record and consumes it in a group, with franz-go's default settings. The topic must exist.
package main

import (
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	client, _ := kgo.NewClient(kgo.ConsumerGroup("franz-go"), kgo.ConsumeTopics("franz-go"))
	defer client.Close()
	client.ProduceSync(context.Background(), &kgo.Record{Topic: "franz-go", Value: []byte("two apples")})
	fmt.Println(string(client.PollFetches(context.Background()).Records()[0].Value))
	client.CommitUncommittedOffsets(context.Background())
}
