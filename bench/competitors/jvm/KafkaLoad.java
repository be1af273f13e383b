import com.fasterxml.jackson.databind.JsonNode;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.producer.Callback;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.RetriableException;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/** {@code KafkaLoad BOOTSTRAP_SERVERS} writes to a topic with a partition for each log. The producer batches records. */
final class KafkaLoad extends Load {
    private static final int BROKERS = 3, IDEMPOTENT_REQUESTS_MAX = 5;
    /** Upper bounds of the bytes that Kafka's format adds to a record and to a batch. */
    private static final int RECORD_OVERHEAD = 12, BATCH_OVERHEAD = 96;

    private final String servers;
    private String topic;
    private int partitions;

    public static void main(String[] arguments) throws Exception {
        new KafkaLoad(arguments[0]).serve();
    }

    private KafkaLoad(String servers) {
        this.servers = servers;
    }

    private Admin admin() {
        return Admin.create(Map.of("bootstrap.servers", servers));
    }

    @Override
    void createLogs(int count, boolean training) throws Exception {
        topic = "load-" + System.currentTimeMillis();
        partitions = count;
        try (var admin = admin()) {
            while (admin.describeCluster().nodes().get().size() < BROKERS) Thread.sleep(200);
            // The JIT compilers need many requests, and an fsync for each would make the training far too slow.
            var durability = Map.of("flush.messages", training ? "200" : "1", "min.insync.replicas", "2");
            admin.createTopics(List.of(new NewTopic(topic, count, (short) BROKERS).configs(durability))).all().get();
            // Wait for the leaders, because a producer whose first batch is rejected can hang (KAFKA-15591).
            while (!allLeadersAnswer(admin)) Thread.sleep(200);
        }
    }

    private boolean allLeadersAnswer(Admin admin) throws Exception {
        var latest = new HashMap<TopicPartition, OffsetSpec>();
        for (int partition = 0; partition < partitions; partition++) {
            latest.put(new TopicPartition(topic, partition), OffsetSpec.latest());
        }
        try {
            admin.listOffsets(latest).all().get();
            return true;
        } catch (ExecutionException error) {
            if (error.getCause() instanceof RetriableException) return false;
            throw error;
        }
    }

    @Override
    void deleteLogs() throws Exception {
        try (var admin = admin()) {
            admin.deleteTopics(List.of(topic)).all().get();
        }
    }

    @Override
    void run(JsonNode request, Meter meter) throws Exception {
        int batches = request.get("batches").asInt();
        int batchRecords = share(share(meter.inFlight, partitions, 0), batches, 0);
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", servers,
            "acks", "all",
            "linger.ms", request.get("linger_ms").asInt(),
            "batch.size", batchRecords * (meter.payload + RECORD_OVERHEAD) + BATCH_OVERHEAD,
            // With further requests allowed, a closed loop splits into more and smaller batches, which never merge again.
            "max.in.flight.requests.per.connection", Math.min(batches, IDEMPOTENT_REQUESTS_MAX),
            "max.request.size", 8 << 20,
            // The kernel sizes the socket buffers, as it does for the other systems.
            "send.buffer.bytes", -1,
            "receive.buffer.bytes", -1,
            "enable.metrics.push", false);
        var producers = new ArrayList<KafkaProducer<byte[], byte[]>>();
        while (producers.size() < request.get("producers").asInt()) {
            var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
            producer.partitionsFor(topic);
            producers.add(producer);
        }
        meter.drive(partitions, partition -> new Message(meter, producers.get(partition % producers.size()), partition));
        producers.forEach(KafkaProducer::close);
    }

    private final class Message extends Slot implements Callback {
        private final KafkaProducer<byte[], byte[]> producer;
        private final Integer partition;
        /** The producer copies the value into its batch before {@code send} returns, so the array can be reused. */
        private final byte[] value;

        Message(Meter meter, KafkaProducer<byte[], byte[]> producer, int partition) {
            super(meter);
            this.producer = producer;
            this.partition = partition;
            value = new byte[meter.payload];
        }

        @Override
        void send(int offset, int length) {
            System.arraycopy(RANDOM, offset, value, 0, length);
            producer.send(new ProducerRecord<>(topic, partition, null, value), this);
        }

        @Override
        public void onCompletion(RecordMetadata metadata, Exception error) {
            if (error != null) fail(error);
            acknowledged();
        }
    }
}
