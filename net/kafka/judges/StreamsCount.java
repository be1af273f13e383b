import java.util.Map;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.*;

/** Counts the values of the topic `words` into `counts`. The arguments are the brokers, and a folder for the state. */
class StreamsCount {
    public static void main(String[] arguments) {
        var builder = new StreamsBuilder();
        builder.<String, String>stream("words").groupBy((key, word) -> word).count().toStream().mapValues(count -> "" + count).to("counts");
        var streams = new KafkaStreams(builder.build(), new StreamsConfig(Map.of(
            "bootstrap.servers", arguments[0], "state.dir", arguments[1], "application.id", "counter", "commit.interval.ms", 500,
            "session.timeout.ms", 15000, "default.key.serde", Serdes.StringSerde.class, "default.value.serde", Serdes.StringSerde.class)));
        Runtime.getRuntime().addShutdownHook(new Thread(streams::close));
        streams.start();
    }
}
