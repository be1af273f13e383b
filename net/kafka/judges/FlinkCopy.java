import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.*;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.connector.kafka.source.enumerator.initializer.OffsetsInitializer;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/** Copies the topic `java` to `flink`, and ends. */
class FlinkCopy {
    public static void main(String[] arguments) throws Exception {
        var source = KafkaSource.<String>builder().setBootstrapServers("127.0.0.1:9092").setTopics("java").setGroupId("flink")
            .setBounded(OffsetsInitializer.latest()).setValueOnlyDeserializer(new SimpleStringSchema()).build();
        var records = KafkaRecordSerializationSchema.builder().setTopic("flink").setValueSerializationSchema(new SimpleStringSchema()).build();
        var sink = KafkaSink.<String>builder().setBootstrapServers("127.0.0.1:9092").setRecordSerializer(records)
            .setDeliveryGuarantee(DeliveryGuarantee.AT_LEAST_ONCE).build();
        var flink = StreamExecutionEnvironment.createLocalEnvironment(1).enableCheckpointing(500);
        flink.fromSource(source, WatermarkStrategy.noWatermarks(), "java").sinkTo(sink);
        flink.execute();
    }
}
