import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.*;

/** Produces a record and consumes it in a group, with the default settings of Kafka's own client. */
class Hello {
    public static void main(String[] arguments) throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", "127.0.0.1:9092", "group.id", "java", "auto.offset.reset", "earliest");
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
             var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            producer.send(new ProducerRecord<>("java", "two apples")).get();
            consumer.subscribe(List.of("java"));
            consumer.poll(Duration.ofMinutes(1)).forEach(record -> System.out.println(record.value()));
        }
    }
}
