import java.time.Duration;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/** A member of the group in tools/test/chaos/groups.py, which describes its arguments and its output. */
public class GroupMember {
    static void report(String name, String event, Collection<TopicPartition> partitions) {
        partitions.forEach(partition -> System.out.print(name + " " + event + " " + partition.partition() + "\n"));
    }

    public static void main(String[] arguments) {
        var name = arguments[2];
        var settings = Map.<String, Object>of("bootstrap.servers", arguments[0], "group.protocol", arguments[1], "group.id", "mixed",
                "auto.offset.reset", "earliest", "auto.commit.interval.ms", 200);
        var input = Thread.ofPlatform().daemon().start(IO::readln);
        try (var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            consumer.subscribe(List.of("mixed"), new ConsumerRebalanceListener() {
                public void onPartitionsAssigned(Collection<TopicPartition> partitions) { report(name, "takes", partitions); }
                public void onPartitionsRevoked(Collection<TopicPartition> partitions) { report(name, "releases", partitions); }
                public void onPartitionsLost(Collection<TopicPartition> partitions) { report(name, "loses", partitions); }
            });
            while (input.isAlive()) {
                consumer.poll(Duration.ofMillis(200)).forEach(record -> System.out.print(name + " reads " + record.partition() + " " + record.offset() + "\n"));
            }
        }
    }
}
