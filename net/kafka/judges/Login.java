import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.*;

/**
 * Logs in, produces a word, and consumes it in the group of that name. The arguments are the brokers, the security protocol, the mechanism,
 * the user, the password, the file of the CA, the topic and the word.
 */
class Login {
    public static void main(String[] arguments) throws Exception {
        String mechanism = arguments[2], topic = arguments[6], word = arguments[7];
        String module = "org.apache.kafka.common.security." + (mechanism.equals("PLAIN") ? "plain.PlainLoginModule" : "scram.ScramLoginModule");
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", arguments[0], "security.protocol", arguments[1], "sasl.mechanism", mechanism,
            "sasl.jaas.config", "%s required username=\"%s\" password=\"%s\";".formatted(module, arguments[3], arguments[4]),
            "ssl.truststore.type", "PEM", "ssl.truststore.location", arguments[5], "group.id", word, "auto.offset.reset", "earliest");
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
             var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            producer.send(new ProducerRecord<>(topic, word)).get();
            consumer.subscribe(List.of(topic));
            while (true) {
                for (var record : consumer.poll(Duration.ofSeconds(1))) {
                    if (record.value().equals(word)) {
                        System.out.println(word);
                        return;
                    }
                }
            }
        }
    }
}
