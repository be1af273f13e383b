// Produces a record and consumes it in a group, with sarama.
package main

import (
	"context"
	"fmt"

	"github.com/IBM/sarama"
)

type printer struct{}

func (printer) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (printer) Cleanup(sarama.ConsumerGroupSession) error { return nil }
func (printer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	record := <-claim.Messages()
	fmt.Println(string(record.Value))
	session.MarkMessage(record, "")
	return nil
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	brokers, config := []string{"127.0.0.1:9092"}, sarama.NewConfig()
	producer, err := sarama.NewSyncProducer(brokers, nil)
	check(err)
	_, _, err = producer.SendMessage(&sarama.ProducerMessage{Topic: "sarama", Value: sarama.StringEncoder("two apples")})
	check(err)
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	group, err := sarama.NewConsumerGroup(brokers, "sarama", config)
	check(err)
	check(group.Consume(context.Background(), []string{"sarama"}, printer{}))
	check(group.Close())
}
